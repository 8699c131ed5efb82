"""How a run used its model, for an export: the card's code from a raw row to the answer, and the tokenizer's settings.

The code does what `zoray.data.encoders` does, without Zoray. A change there needs one in the templates here, and
`tests/unit/launch/results/test_card_scores.py` compares the two.

Read `code` first. This folder may import what `zoray.run` may, and its neighbors there that do not import it.
"""
