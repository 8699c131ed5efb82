"""Runs under transformers 4, for test_old_readers.py: saves base models, and reads them and their exports.

    python old_reader.py make|read FOLDER

FOLDER/cases.json has the class and the configuration of each case, whose files are in FOLDER/CASE.
"""

import json
import sys
import traceback
from pathlib import Path

import peft
import torch
import transformers

TINY = Path(__file__).parents[2] / "model"
TOKEN_IDS = torch.arange(4, 36).view(2, 16)
TEXT = " It's a <|im_end|> film,\n\n12345 times <tool>"
CHAT = [{"role": "user", "content": "a film"}]
TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m['role'] }}\n{{ m['content'] }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


def make(folder, case):
    model_class = getattr(transformers, case["class"])
    torch.manual_seed(0)
    model = model_class(model_class.config_class(**case["config"]))
    for parameter in model.parameters():
        parameter.data += 0.1 * torch.randn_like(parameter)
    model.save_pretrained(folder / "base")
    if "generation" in case:
        (folder / "base/generation_config.json").write_text(json.dumps(case["generation"]))
    if model.config.model_type == "bert":  # as the oldest models are published: a vocabulary, and no class
        words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "film", "good", "dull", "the"]
        (folder / "base/vocab.txt").write_text("\n".join(words) + "\n")
        (folder / "base/tokenizer_config.json").write_text('{"do_lower_case": true}')
        return
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_file=str(TINY / "tokenizer.json"),
        eos_token="<|endoftext|>",
        pad_token="<|endoftext|>",
        additional_special_tokens=["<|im_start|>", "<|im_end|>"],
        chat_template=TEMPLATE,
    )
    tokenizer.add_tokens(["<tool>"])
    tokenizer.save_pretrained(folder / "base", save_jinja_files=case.get("jinja_file", False))


def tokens(folder):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    return {
        "class": type(tokenizer).__name__,
        "inputs": dict(tokenizer(TEXT)),
        "special": tokenizer.special_tokens_map,
        "chat": tokenizer.chat_template and tokenizer.apply_chat_template(CHAT, tokenize=False),
    }


@torch.no_grad()
def logits(model):
    decoder = {"decoder_input_ids": TOKEN_IDS} if model.config.is_encoder_decoder else {}
    return model.eval()(input_ids=TOKEN_IDS, **decoder).logits


def read(folder, case):
    (name,) = transformers.AutoConfig.from_pretrained(folder / "merged").architectures
    model_class = getattr(transformers, name)
    merged, report = model_class.from_pretrained(folder / "merged", output_loading_info=True)
    base = model_class.from_pretrained(folder / "base")
    forms = [form for form in ("base", "merged", "adapter") if (folder / form).exists()]
    seen = {
        "tokens": {form: tokens(folder / form) for form in forms},
        "misfits": [key for keys in report.values() for key in keys],
        "labels": merged.config.id2label,
        "logits": {"base": logits(base), "merged": logits(merged)},
    }
    if merged.can_generate():
        seen["generation"] = {"base": base.generation_config.to_dict(), "merged": merged.generation_config.to_dict()}
    if "adapter" in forms:
        seen["logits"]["adapter"] = logits(peft.PeftModel.from_pretrained(base, folder / "adapter"))
    torch.save(seen, folder / "seen.pt")


if __name__ == "__main__":
    assert transformers.__version__.startswith("4.57."), transformers.__version__
    root = Path(sys.argv[2])
    for name, case in json.loads((root / "cases.json").read_text()).items():
        try:
            {"make": make, "read": read}[sys.argv[1]](root / name, case)
        except Exception:  # the test of this case shows it
            (root / name).mkdir(exist_ok=True)
            with (root / name / "error.txt").open("a") as file:
                traceback.print_exc(file=file)
