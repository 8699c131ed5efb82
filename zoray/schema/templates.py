"""The values of `task.template`: prompts for known data sets, most of them MeZO's (Malladi et al. 2023)."""

from __future__ import annotations

from typing import Any

_COPA = "{premise.rstrip().removesuffix('.')} { {'cause': 'because', 'effect': 'so'}[question] }"
_LOWER_FIRST = (
    "{choice if choice.split(' ')[0] == 'I' else choice.split(' ')[0].lower() ~ choice[choice.split(' ')[0] | length:]}"
)
_BOOLQ = "{passage} {question[0] | upper}{question[1:]}{'' if question.endswith('?') else '?'}"
_RTE = '{premise}\nDoes this mean that "{hypothesis}" is true? Yes or No?\n'
_CB = 'Suppose {premise} Can we infer that "{hypothesis}"? Yes, No, or Maybe?\n'
_WSC = '{text}\nIn the previous sentence, does the pronoun "{span2_text.lower()}" refer to {span1_text}? Yes or No?\n'
_WIC = 'Does the word "{word}" have the same meaning in these two sentences? Yes, No?\n{sentence1}\n{sentence2}\n'
_MULTIRC = '{paragraph}\nQuestion: {question}\nI found this answer "{answer}". Is that correct? Yes or No?\n'
_TREC = "{text.strip()}\nThis question asks for:"


def _label_words(prompt: str, *words: str) -> dict[str, Any]:
    """Return a classification whose labels 0, 1, ... have these words."""
    return {"kind": "classification", "prompt": prompt, "label_words": {str(i): word for i, word in enumerate(words)}}


TEMPLATES: dict[str, dict[str, Any]] = {
    "sst2": _label_words("{sentence.strip()} It was", "terrible", "great"),
    "trec": _label_words(_TREC, "Description", "Entity", "Expression", "Human", "Location", "Number"),
    "rte": _label_words(_RTE, "Yes", "No"),
    "cb": _label_words(_CB, "Yes", "No", "Maybe"),
    "boolq": _label_words(_BOOLQ, "No", "Yes"),
    "wsc": _label_words(_WSC, "No", "Yes"),
    "wic": _label_words(_WIC, "No", "Yes"),
    "multirc": _label_words(_MULTIRC, "No", "Yes"),
    "copa": {
        "kind": "multiple_choice",
        "prompt": _COPA,
        "choices": ["choice1", "choice2"],
        "choice_text": _LOWER_FIRST,
        "answer": "label",
    },
    "record": {
        "kind": "multiple_choice",
        "prompt": "{passage.replace('@highlight\n', '- ')}\n-",
        "choices": "entities",
        "choice_text": "{query.replace('@placeholder', choice)}",
        "answer": "answers",
    },
    "squad": {
        "kind": "generation",
        "prompt": "Title: {title}\nContext: {context}\nQuestion: {question.strip()}\nAnswer:",
        "answer": "answers.text",
    },
    "drop": {
        "kind": "generation",
        "prompt": "Passage: {passage}\nQuestion: {question.strip()}\nAnswer:",
        "answer": "answers_spans.spans",
    },
}
"""The keys of a task, by the name of its data set."""
