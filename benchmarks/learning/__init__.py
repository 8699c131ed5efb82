"""What runs learn, beside `peft` and TRL."""
