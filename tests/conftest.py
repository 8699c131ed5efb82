"""Fixtures for all tests: tiny real models and tokenizers, saved to disk as a user would have them."""

from __future__ import annotations

import gc
import os
import secrets
import signal
import socket
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import pytest
from hypothesis import HealthCheck, settings

# How long an example takes is the machine's affair, which may be busy with the tests beside these.
settings.register_profile("untimed", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("untimed")

# A shell has what it runs in the background ignore Ctrl-C, and every command that a test starts would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# With Python's default of 700, collecting garbage takes a tenth of the unit tests' time.
gc.set_threshold(100_000)

# Read by huggingface_hub when it is imported.
os.environ.setdefault("HF_HUB_OFFLINE", "1")
os.environ.setdefault("HF_HUB_DISABLE_PROGRESS_BARS", "1")

# Runs with other numbers of replicas are compared bit for bit, so all must have the same number of threads.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# Without this file Ray asks the clouds' metadata addresses at every start, even with usage statistics off.
_RAY_BOOTSTRAP = Path.home() / "ray_bootstrap_config.yaml"
if not _RAY_BOOTSTRAP.exists():
    _RAY_BOOTSTRAP.write_text("{}\n")
os.environ.setdefault("AWS_EC2_METADATA_DISABLED", "true")
# No test may reach the cluster that its developer works with.
os.environ.pop("RAY_ADDRESS", None)

SENTENCES = [
    "the quick brown fox jumps over the lazy dog",
    "a probe is a pure function of its address",
    "one byte per gradient is all that crosses the wire",
    "replicas never exchange weights and never drift apart",
    "a good film with a warm heart and a clever end",
    "a dull film with a cold heart and a silly end",
    "the ledger is the run and the weights are the ledger applied",
]

VOCABULARY = 128
"""Rows of the embeddings of every tiny model."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--fresh-workers", action="store_true", help="start commands and Ray jobs without shared imports")


def pytest_configure(config: pytest.Config) -> None:
    """Start the one fork server of all commands and replicas, on Linux. The workers of pytest-xdist find it."""
    from actors._internal.worker.fork_server import server_for_children

    if not config.getoption("--fresh-workers"):
        server = ExitStack()
        server.enter_context(server_for_children(with_worker=()))
        config.add_cleanup(server.close)


def pytest_collection_finish() -> None:
    gc.freeze()  # the imported modules stay, and each full collection would walk them for seconds


@pytest.fixture
def fresh_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands start as a user's do, and each run has a fork server of its own: for imports, signals and namespaces."""
    monkeypatch.delenv("ZORAY_FORK_SERVER", raising=False)


@pytest.fixture
def connections(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The address of every attempt to connect that this process makes during the test."""
    addresses = []
    connect = socket.socket.connect

    def record(self: socket.socket, address: Any) -> None:
        addresses.append(address)
        connect(self, address)

    monkeypatch.setattr(socket.socket, "connect", record)
    return addresses


@pytest.fixture
def shared_ray(local_ray: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands join the Ray of the test's folder, and start none. Replicas get its environment, not the command's."""
    import ray

    monkeypatch.setenv("RAY_ADDRESS", ray.get_runtime_context().gcs_address)


@dataclass(frozen=True)
class S3:
    """A server of the S3 protocol in this process, with one bucket per test.

    Attributes:
        address: of the server, `http://127.0.0.1:PORT`.
        bucket: name of the test's own bucket.
        client: of another maker than the one that is tested.
    """

    address: str
    bucket: str
    client: Any

    def uri(self, *names: str) -> str:
        return "/".join((f"s3://{self.bucket}", *names))

    def put(self, place: Path, *names: str) -> str:
        """Upload the files of a folder; returns its URI."""
        for path in sorted(path for path in place.rglob("*") if path.is_file()):
            self.write(path.read_bytes(), *names, path.relative_to(place).as_posix())
        return self.uri(*names)

    def write(self, content: bytes, *names: str) -> str:
        self.client.put_object(Bucket=self.bucket, Key="/".join(names), Body=content)
        return self.uri(*names)

    def names(self, prefix: str = "") -> list[str]:
        """Keys of the bucket that begin so, without the empty ones that stand for folders."""
        objects = self.client.list_objects_v2(Bucket=self.bucket, Prefix=prefix).get("Contents", [])
        return [entry["Key"] for entry in objects if not entry["Key"].endswith("/")]

    def read(self, *names: str) -> bytes:
        return bytes(self.client.get_object(Bucket=self.bucket, Key="/".join(names))["Body"].read())

    @staticmethod
    def stop(patch: pytest.MonkeyPatch) -> None:
        """Make the server unreachable for the rest of the test."""
        import s3fs

        patch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9")
        s3fs.S3FileSystem.clear_instance_cache()


@pytest.fixture(scope="session")
def s3_server() -> Iterator[str]:
    """Address of moto's server; this process and those it starts find it by `AWS_ENDPOINT_URL`."""
    import logging

    from moto.s3.responses import S3Response
    from moto.server import ThreadedMotoServer

    put_object = S3Response.put_object
    one_at_a_time = threading.Lock()

    def put_atomically(response: Any) -> Any:
        """moto checks a condition and writes without a lock, so two writers could win one race."""
        with one_at_a_time:
            return put_object(response)

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    address = "http://{}:{}".format(*server.get_host_and_port())
    environment = {
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_ENDPOINT_URL": address,
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(S3Response, "put_object", put_atomically)
        for name, value in environment.items():
            patch.setenv(name, value)
        yield address
    server.stop()


@pytest.fixture
def s3(s3_server: str) -> S3:
    """An empty bucket of a real server of the S3 protocol."""
    import boto3
    import s3fs

    s3fs.S3FileSystem.clear_instance_cache()
    store = S3(s3_server, f"bucket-{secrets.token_hex(4)}", boto3.client("s3", endpoint_url=s3_server))
    store.client.create_bucket(Bucket=store.bucket)
    return store


class TinyModel(Protocol):
    """`tiny_model(kind, folder, **config)`: a random model and its tokenizer saved to a folder, which is returned."""

    def __call__(self, kind: str, folder: Path, **config: Any) -> Path: ...


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path / "cache"))


@pytest.fixture(scope="session")
def tiny_tokenizer(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Any]:
    """`tiny_tokenizer(**special_tokens)`: a word-level tokenizer over SENTENCES, of at most VOCABULARY tokens."""
    return make_tokenizer


@pytest.fixture(scope="session")
def tiny_model() -> TinyModel:
    """Makes tiny models of the kinds in `_KINDS`."""
    return make_model


def make_tokenizer(style: str = "gpt2") -> Any:
    """A word-level tokenizer; `style` decides its special tokens, as those of the model of that name."""
    from tokenizers import Tokenizer, models, pre_tokenizers, processors
    from transformers import PreTrainedTokenizerFast

    special: dict[str, str] = {"unk_token": "<unk>", "eos_token": "</s>"}
    if style in ("bert", "roberta"):
        special = {"unk_token": "<unk>", "pad_token": "<pad>", "cls_token": "[CLS]", "sep_token": "[SEP]"}
    elif style in ("llama", "opt", "gemma", "mistral", "mixtral", "qwen3"):
        special |= {"bos_token": "<s>"}
    elif style == "bart":
        special |= {"bos_token": "<s>", "pad_token": "<pad>"}
    elif style == "t5":
        special |= {"pad_token": "<pad>"}
    # Every style has the same numbers, 0 to 5, for the special tokens of all.
    tokens = ["</s>", "<pad>", "<unk>", "<s>", "[CLS]", "[SEP]"]
    tokens += sorted({word for sentence in SENTENCES for word in sentence.split()})
    backend = Tokenizer(models.WordLevel({token: i for i, token in enumerate(tokens)}, unk_token="<unk>"))
    backend.pre_tokenizer = pre_tokenizers.Whitespace()
    template = processors.TemplateProcessing
    if "cls_token" in special:
        backend.post_processor = template(
            single="[CLS] $A [SEP]", pair="[CLS] $A [SEP] $B:1 [SEP]:1", special_tokens=[("[CLS]", 4), ("[SEP]", 5)]
        )
    elif style in ("bart", "t5"):
        start = "<s> " if style == "bart" else ""
        backend.post_processor = template(
            single=f"{start}$A </s>", pair=f"{start}$A </s> $B </s>", special_tokens=[("<s>", 3), ("</s>", 0)]
        )
    elif "bos_token" in special:
        backend.post_processor = template(single="<s> $A", pair="<s> $A <s> $B", special_tokens=[("<s>", 3)])
    names = ["input_ids", "attention_mask", *(["token_type_ids"] if style == "bert" else [])]
    return PreTrainedTokenizerFast(tokenizer_object=backend, model_input_names=names, **special)


def make_model(kind: str, folder: Path, **config: Any) -> Path:
    """Saves a random model of a kind under folder/kind; `config` overrides keys of its Hugging Face configuration.

    `head` overrides the class: `causal_lm` (the default where there is one), `classification`, `base`.
    """
    return build_once(folder / kind, repr((kind, config)), lambda target: _save_model(kind, target, config))


_BUILT: dict[str, dict[str, bytes]] = {}
"""The files of each model that this process has built."""


def build_once(target: Path, key: str, build: Callable[[Path], None]) -> Path:
    """Fill a folder with the files that `build` writes, which runs once for a key. Each test gets a copy to change."""
    if key not in _BUILT:
        with tempfile.TemporaryDirectory() as folder:
            build(Path(folder))
            _BUILT[key] = {path.name: path.read_bytes() for path in Path(folder).iterdir()}
    target.mkdir(parents=True, exist_ok=True)
    for name, content in _BUILT[key].items():
        (target / name).unlink(missing_ok=True)  # a loaded model may have mapped the old file
        (target / name).write_bytes(content)
    return target


def _save_model(kind: str, target: Path, config: dict[str, Any]) -> None:
    import torch
    import transformers

    head = config.pop("head", None)
    prefix, sizes, default_head = _KINDS[kind]
    family = getattr(transformers, f"{prefix}Config")
    common = {} if kind == "vit" else {"vocab_size": VOCABULARY, "eos_token_id": 0, "bos_token_id": 3}
    if kind in ("bert", "roberta", "t5", "bart", "opt"):
        common["pad_token_id"] = 1
    if kind == "t5":
        common["decoder_start_token_id"] = 1
    if kind == "bart":
        common |= {"decoder_start_token_id": 0, "forced_eos_token_id": 0}
    settings = family(**{**common, **sizes, **config})
    suffix = {
        "causal_lm": {"gpt2": "LMHeadModel", "bert": "LMHeadModel"}.get(kind, "ForCausalLM"),
        "masked_lm": "ForMaskedLM",
        "seq2seq_lm": "ForConditionalGeneration",
        "classification": "ForImageClassification" if kind == "vit" else "ForSequenceClassification",
        "base": "Model",
    }[head or default_head]
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = getattr(transformers, prefix + suffix)(settings)
        # Freshly made biases and norms are 0 and 1, which would hide mistakes with them.
        for parameter in model.parameters():
            if parameter.dim() == 1:
                parameter.data += 0.05 * torch.randn_like(parameter)
    transformers.utils.logging.disable_progress_bar()
    model.save_pretrained(target)
    if kind != "vit":
        make_tokenizer(kind).save_pretrained(target)


_DECODER: dict[str, Any] = {
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "max_position_embeddings": 64,
    "pad_token_id": None,
}
_ENCODER: dict[str, Any] = {
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "max_position_embeddings": 64,
}
_KINDS: dict[str, tuple[str, dict[str, Any], str]] = {
    "gpt2": ("GPT2", {"n_embd": 32, "n_layer": 2, "n_head": 4, "n_positions": 64}, "causal_lm"),
    "opt": (
        "OPT",
        {
            "hidden_size": 32,
            "ffn_dim": 48,
            "num_hidden_layers": 2,
            "num_attention_heads": 4,
            "max_position_embeddings": 64,
            "word_embed_proj_dim": 32,
        },
        "causal_lm",
    ),
    "llama": ("Llama", _DECODER, "causal_lm"),
    "qwen3": ("Qwen3", _DECODER, "causal_lm"),
    "gemma": ("Gemma", _DECODER, "causal_lm"),
    "mistral": ("Mistral", _DECODER, "causal_lm"),
    "mixtral": ("Mixtral", {**_DECODER, "num_local_experts": 4, "num_experts_per_tok": 2}, "causal_lm"),
    "t5": (
        "T5",
        {"d_model": 32, "d_kv": 8, "d_ff": 48, "num_layers": 2, "num_heads": 4, "num_decoder_layers": 2},
        "seq2seq_lm",
    ),
    "bart": (
        "Bart",
        {
            "d_model": 32,
            "max_position_embeddings": 64,
            **{f"{side}_layers": 2 for side in ("encoder", "decoder")},
            **{f"{side}_attention_heads": 4 for side in ("encoder", "decoder")},
            **{f"{side}_ffn_dim": 48 for side in ("encoder", "decoder")},
        },
        "seq2seq_lm",
    ),
    "bert": ("Bert", _ENCODER, "masked_lm"),
    # RoBERTa's positions start behind those of the padding token, so 66 rows hold 64 positions.
    "roberta": ("Roberta", {**_ENCODER, "max_position_embeddings": 66, "type_vocab_size": 1}, "masked_lm"),
    "vit": (
        "ViT",
        {
            "hidden_size": 32,
            "intermediate_size": 48,
            "num_hidden_layers": 2,
            "num_attention_heads": 4,
            "image_size": 16,
            "patch_size": 8,
            "num_labels": 3,
        },
        "classification",
    ),
}
