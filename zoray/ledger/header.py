"""The type of the JSON object that a run's ledger begins with. `zoray.run.identity.ledger_header` fills it in."""

from typing import Any, Literal, NotRequired, TypedDict


class RecordedIdentity(TypedDict):
    """The fields of a replica's `Identity` that a ledger keeps. `proof` is the result of the self-check."""

    version: str
    base: str
    layout: str
    data: str
    proof: dict[str, Any]
    objective: str
    settings: NotRequired[str]
    adapter: NotRequired[str]


class Labels(TypedDict):
    """The classes of a classification head, under their names in `transformers`. JSON turns their numbers into text."""

    num_labels: int | None
    id2label: dict[Any, str] | None


class Prompting(TypedDict):
    """The ids that end a run's turns, and the variables that its chat template had for most of them."""

    stop_tokens: list[int]
    chat_template_kwargs: dict[str, Any]


class SampledSums(TypedDict):
    """A number of sums over Poisson samples of one rate."""

    sampling_rate: float
    sums: int


class Mechanisms(TypedDict):
    """What a privacy budget pays for: one Gaussian count of the rows or units, and Poisson-subsampled Gaussian sums.

    Attributes:
        schedule: The sums in their order, if their rate changes. `sampling_rate` is then the highest.
    """

    noise_multiplier: float
    sampling_rate: float
    sums: int
    count: int
    count_deviation: float
    schedule: NotRequired[list[SampledSums]]


class RecordedPrivacy(Mechanisms):
    """The mechanisms of a private run, and a public name of its key."""

    key: str


class RecordedSite(TypedDict):
    """The number of a site's training examples, their digest and mean length, and its privacy."""

    rows: int
    data: str
    tokens_per_example: float
    privacy: NotRequired[RecordedPrivacy]


TreeUse = Literal["evaluations", "all"]


class NewHead(TypedDict):
    """What a new classification head starts from, and the number of rows to which a probe was fitted."""

    start: Literal["probe", "zero", "seed"]
    rows: int


class Prepared(TypedDict, total=False):
    """What the stages of a step decide on the first replica, and then follow on all.

    Attributes:
        sketches: Left rank, right rank and unit of each trained parameter, in a backward pass.
        packed: Whether backward passes run the rows of a batch as one.
        prefix_tree: Which work computes a prefix once that its rows share, where that pays. Without the key, none does.
        kernels: What passes on GPUs compute in place of the model's own operations (`model.forward.kernels`).
        optimizer: Digest of a few steps of an optimizer with moments.
        new_head: The start of a classifier's head, if it is not the checkpoint's.
    """

    sketches: list[list[float]]
    packed: bool
    prefix_tree: TreeUse
    kernels: list[str]
    optimizer: str
    new_head: NewHead


class Header(Prepared):
    """The model, data and configuration that a ledger belongs to. Its keys are stored, so they are never renamed.

    Attributes:
        format: Format of the stored run.
        run_seed: Seed of the directions.
        identity: What each replica that joins must match.
        labels: The classes, so that the model can be rebuilt without the training data.
        mathematics: The keys of the configuration that decide what is computed (`zoray.schema.fixed`).
        prompting: What a run on chats needs to be served and exported without the training data.
        prompt: The prompt of label words with its few-shot examples, for an export without the training data.
        tools: The schemas of an episode's tools, as JSON text, which keeps the order of their keys.
        scale: SHA-256 (hex) of the run's core.safetensors, if it has one.
        sites: The data of each site. `identity.data` is then a digest of their digests.
        privacy: The noise of a private run. With sites, each of them has its own.
        former_data: Only in the upgraded header of an older run: the digests of its training data by site, as its own
            release tokenized them. Today's digests are empty until a resume has recorded them.
    """

    format: int
    run_seed: int
    identity: RecordedIdentity
    labels: Labels
    mathematics: dict[str, Any]
    prompting: NotRequired[Prompting]
    prompt: NotRequired[str]
    tools: NotRequired[str]
    scale: NotRequired[str]
    sites: NotRequired[dict[str, RecordedSite]]
    privacy: NotRequired[RecordedPrivacy]
    former_data: NotRequired[dict[str, str]]


def recorded_ranks(header: Prepared) -> tuple[tuple[int, int], ...]:
    """Return the rows and columns of each trained parameter's sketch."""
    return tuple((int(left), int(right)) for left, right, _ in header["sketches"])
