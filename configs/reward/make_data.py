"""Make the prompts of the reward examples: `python configs/reward/make_data.py`.

The model and the film reviews are the quickstart's. If they are missing, they are downloaded (270 MB).
"""

from __future__ import annotations

import json
import random
import runpy
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
REVIEWS = HERE.parent / "quickstart" / "data"
HELD_OUT = 200

FIRST_NAMES = [
    "Anna",
    "Tom",
    "Maria",
    "Ken",
    "Lucy",
    "Omar",
    "Nina",
    "Paul",
    "Ines",
    "Jack",
    "Rosa",
    "Liam",
    "Vera",
    "Hugo",
    "Mona",
    "Eric",
    "Lena",
    "Igor",
    "Tara",
    "Noah",
]
LAST_NAMES = [
    "Weber",
    "Baker",
    "Silva",
    "Tanaka",
    "Brown",
    "Hassan",
    "Novak",
    "Martin",
    "Costa",
    "Miller",
    "Lopez",
    "Walsh",
    "Klein",
    "Rossi",
    "Berg",
    "Young",
]
CITIES = [
    "Oslo",
    "Lima",
    "Porto",
    "Osaka",
    "Leeds",
    "Cairo",
    "Prague",
    "Lyon",
    "Madrid",
    "Boston",
    "Quito",
    "Dublin",
    "Berlin",
    "Vienna",
    "Rome",
    "Perth",
]
SENTENCES = [
    "{name} is {age} years old and lives in {city}.",
    "{name}, {age}, from {city}, called this morning.",
    "Our guest {name} ({age}) came from {city}.",
    "In {city} we met {name}, who is {age}.",
]

Row = dict[str, Any]


def one_word() -> list[Row]:
    """Reviews, and the word for whether they are good."""
    rows = [json.loads(line) for name in ("reviews-eval", "reviews") for line in (REVIEWS / f"{name}.jsonl").open()]
    prompts = [{"review": row["sentence"], "answer": ["negative", "positive"][row["label"]]} for row in rows]
    return [row for row in prompts if 4 < len(row["review"].split()) <= 20]


def people() -> list[Row]:
    """Sentences about people, and the schema of the JSON that is wanted."""
    schema = {
        "type": "object",
        "properties": {"city": {"type": "string"}, "age": {"type": "integer"}},
        "required": ["city", "age"],
        "additionalProperties": False,
    }
    rng = random.Random(0)
    rows = []
    for _ in range(4000):
        name = f"{rng.choice(FIRST_NAMES)} {rng.choice(LAST_NAMES)}"
        facts = {"name": name, "age": rng.randint(18, 80), "city": rng.choice(CITIES)}
        rows.append({"text": rng.choice(SENTENCES).format(**facts), "schema": schema})
    return rows


def countdown() -> list[Row]:
    """Three numbers, and a target that they can make."""
    rng = random.Random(0)
    rows = []
    for _ in range(4000):
        numbers = rng.sample(range(1, 20), 3)
        _, first, second = (rng.choice("+-*") for _ in numbers)  # one per number; the first has no left operand
        a, b, c = numbers
        target = eval(f"{a} {first} {b} {second} {c}")
        prompt = f"Use {a}, {b} and {c} to make {target}. Write only the calculation, as in 2 * 3 + 4."
        rows.append({"numbers": numbers, "target": target, "prompt": prompt})
    return rows


def main() -> None:
    """Write `NAME.jsonl` and `NAME-eval.jsonl` for each example."""
    runpy.run_path(str(REVIEWS.parent / "prepare.py"), run_name="__main__")
    (HERE / "data").mkdir(exist_ok=True)
    for make in (one_word, people, countdown):
        rows = make()
        for name, part in ((make.__name__, rows[HELD_OUT:]), (f"{make.__name__}-eval", rows[:HELD_OUT])):
            (HERE / "data" / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in part))


if __name__ == "__main__":
    main()
