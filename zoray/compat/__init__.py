"""What keeps earlier releases working: their names (`aliases`), and their rules (`rules_1` to `rules_5`)."""
