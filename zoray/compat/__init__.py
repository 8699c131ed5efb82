"""What keeps earlier releases working: their names (`aliases`), and their data rules (`rules_1`)."""
