"""Tokenizes and truncates prompts, completions, chats, and the sources and targets of encoder-decoder models.

Memory does not grow with the length of a text.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice, pairwise, takewhile
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from zoray.data.chat.template import Rendered
from zoray.data.chat.turns import Span
from zoray.errors import DataError
from zoray.model.forward.shared_prefixes import common_length

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


Example = Mapping[str, Sequence[int]]
"""A list of integers (int32) for each column, such as `tokens`. All examples of a file have the same columns."""

_CHARACTERS_PER_TOKEN = 32
"""Upper bound on the mean number of characters per token in any text."""

LEAD = "\ue000"
"""A private-use character, which merges with no other. It takes the space that SentencePiece puts before a text."""

_BATCH_CHARACTERS = 1 << 16
"""Limit on one call of the tokenizer. The texts of a chat's turns may repeat its history many times."""

_START = itemgetter(0)
_END = itemgetter(1)

_Tokens = tuple[list[int], list[int]]
"""Tokens, and the positions where the loss starts, ends, starts again, and so on."""


CHUNK = 1024
"""Rows that are encoded together. Tokenizers are faster with many texts at a time."""


def sized_chunks[T](items: Iterable[T], size_of: Callable[[T], int], size: int, count: int = 0) -> Iterator[list[T]]:
    """Yield the items in lists. A list ends once their sizes reach `size`, or once it has `count`, unless that is 0."""
    chunk = []
    total = 0
    for item in items:
        chunk.append(item)
        total += size_of(item)
        if total >= size or len(chunk) == count:
            yield chunk
            chunk = []
            total = 0
    if chunk:
        yield chunk


def clipped(text: str, max_length: int) -> str:
    """Return the beginning of a text, with far more than `max_length` tokens. All of it may exhaust the memory."""
    return text[: max_characters(max_length)]


def clipped_prompt(text: str, max_length: int) -> str:
    """Return the beginning and the end of a prompt, each with far more than `max_length` tokens."""
    limit = max_characters(max_length)
    return text if len(text) <= 2 * limit else text[:limit] + text[-limit:]


def max_characters(max_length: int) -> int:
    """Return the length up to which no text is clipped."""
    return max(1 << 16, _CHARACTERS_PER_TOKEN * max_length)


def token_ids(tokenizer: PreTrainedTokenizerBase, texts: list[str], special: bool = False) -> list[list[int]]:
    """Return the tokens of texts; with `special`, also those that the tokenizer puts around each."""
    if not texts:
        return []
    backend = _plain_backend(tokenizer) if len(texts) > 1 else None
    # The call also sets the backend's truncation, padding and special tokens.
    given = texts if backend is None else texts[:1]
    encoded = tokenizer(given, add_special_tokens=special, return_attention_mask=False, verbose=False)
    rows = list(encoded["input_ids"])
    if backend is not None:  # without offsets and `BatchEncoding`, short texts take half the time
        rows += [encoding.ids for encoding in backend.encode_batch_fast(texts[1:], add_special_tokens=special)]
    return rows


def _plain_backend(tokenizer: PreTrainedTokenizerBase) -> Any:
    """Return the tokenizer's object of the library `tokenizers`, or None if its class does more than call that."""
    from transformers import PreTrainedTokenizerFast

    names = ("__call__", "_encode_plus", "_batch_encode_plus", "_convert_encoding")
    is_plain = all(
        getattr(type(tokenizer), name, None) is getattr(PreTrainedTokenizerFast, name, None) for name in names
    )
    return getattr(tokenizer, "backend_tokenizer", None) if is_plain else None


def without_second_bos(tokenizer: PreTrainedTokenizerBase, tokens: list[int]) -> list[int]:
    """Drop the BOS token that the tokenizer adds to a text which spells one out."""
    return tokens[1:] if tokens[:2] == [tokenizer.bos_token_id] * 2 else tokens


def closes_texts(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Return whether the tokenizer ends every text with a token of its own, after which nothing could follow."""
    return tokenizer("a")["input_ids"][-1] in (tokenizer.eos_token_id, tokenizer.sep_token_id)


def prompt_ids(tokenizer: PreTrainedTokenizerBase, texts: list[str]) -> list[list[int]]:
    """Return the tokens of plain texts that a decoder continues: with one BOS token at most, and without an end."""
    rows = token_ids(tokenizer, texts, special=True)
    if closes_texts(tokenizer):
        rows = [row[:-1] for row in rows]
    twice = [tokenizer.bos_token_id] * 2
    return [row[1:] if row[:2] == twice else row for row in rows]


def without_frame(tokenizer: PreTrainedTokenizerBase, texts: list[str], argument: str = "text") -> list[str]:
    """Remove from the ends of texts the special tokens that the tokenizer puts there, such as `[CLS]` and `[SEP]`.

    Args:
        argument: The tokenizer's argument that will take the texts: `text` or `text_target`.
    """
    sample: dict[str, Any] = {argument: "a"}
    encoded = tokenizer(**sample, return_special_tokens_mask=True)
    tokens = tokenizer.convert_ids_to_tokens(encoded["input_ids"])
    is_added = encoded["special_tokens_mask"]
    leading = sum(takewhile(bool, is_added))
    trailing = sum(takewhile(bool, reversed(is_added)))

    def bare(text: str) -> str:
        for token in tokens[:leading]:
            if text.lstrip().startswith(token):
                text = text.lstrip().removeprefix(token).lstrip()
        for token in tokens[::-1][:trailing]:
            if text.rstrip().endswith(token):
                text = text.rstrip().removesuffix(token).rstrip()
        return text

    return [bare(text) for text in texts]


def join(prompt: str, answer: str) -> str:
    """Join a prompt and its answer, with a space between them unless there is white space."""
    if not prompt or prompt[-1].isspace() or answer[:1].isspace():
        return prompt + answer
    return f"{prompt} {answer}"


def encode_answers(
    tokenizer: PreTrainedTokenizerBase,
    texts: Sequence[tuple[str, str, str]],
    max_length: int,
    reserved: int = 0,
    beginning: int = 0,
    whole_words: bool = False,
    one_bos: bool = False,
    as_generated: bool = False,
) -> list[Example]:
    """Return the `tokens` of each prompt with its answer, the `start` of the answer, and whether they were `cut`.

    Both are tokenized together. The answer begins with the first token that the prompt alone does not have. A long
    prompt loses what comes first, but not the BOS token; a long answer loses its end, and leaves the prompt half of the
    tokens.

    Args:
        texts: Prompt, answer, and the place of the row for messages.
        reserved: Number of tokens that must remain free behind the prompt.
        beginning: Length of the few-shot prefix, which is never cut.
        whole_words: Whether no token has parts of two words. So an answer is tokenized once for all prompts that
            end in the same word.
        one_bos: Whether to leave out the tokenizer's BOS token where a prompt spells one out.
        as_generated: Whether the answer instead begins behind the tokens that a model is given to generate it
            (`without_loose_space`). If it would merge with those, it is tokenized by itself.

    Raises:
        DataError: An answer has no token that could be predicted.
    """
    prompts = list(dict.fromkeys(prompt for prompt, _, _ in texts))  # every label word has the same prompt
    # What the tokens of an answer may depend on. One prompt stands for all with the same context.
    contexts = {prompt: _last_word(prompt) if whole_words else prompt for prompt in prompts}
    representatives = {(contexts[prompt], answer): prompt for prompt, answer, _ in texts}
    joined = [prompt + answer for (_, answer), prompt in representatives.items()]
    prompt_rows = token_ids(tokenizer, prompts, special=True)
    joined_rows = token_ids(tokenizer, joined, special=True)
    if closes_texts(tokenizer):
        prompt_rows = [row[:-1] for row in prompt_rows]
        joined_rows = [row[:-1] for row in joined_rows]
    bos = tokenizer.bos_token_id
    if one_bos and any(row[:2] == [bos, bos] for row in prompt_rows):
        prompt_rows = [without_second_bos(tokenizer, row) for row in prompt_rows]
        joined_rows = [without_second_bos(tokenizer, row) for row in joined_rows]
    prompt_tokens = dict(zip(prompts, prompt_rows, strict=True))

    # An answer may merge with the prompt's last tokens: how many of them it replaces, and by which.
    endings = {}
    loose: dict[str, int] = {}
    for (key, prompt), row in zip(representatives.items(), joined_rows, strict=True):
        own = prompt_tokens[prompt]
        start = common_length(own, row)
        answer_tokens = row[start:]
        if as_generated:
            given = without_loose_space(tokenizer, prompt, own, loose)
            is_merged = start < len(given)
            start = len(given)
            answer_tokens = (
                _continued(tokenizer, lead_of(tokenizer, prompt, given) + key[1]) if is_merged else row[start:]
            )
        endings[key] = (len(own) - start, answer_tokens)
    examples = []
    for prompt, answer, place in texts:
        replaced, answer_tokens = endings[contexts[prompt], answer]
        start = len(prompt_tokens[prompt]) - replaced
        tokens = prompt_tokens[prompt][:start] + answer_tokens
        examples.append(truncate_pair(tokens, [start], place, bos, max_length, reserved, beginning))
    return examples


def without_loose_space(
    tokenizer: PreTrainedTokenizerBase, prompt: str, tokens: list[int], known: dict[str, int] | None = None
) -> list[int]:
    """Return a plain prompt's tokens without those of the white space at its end that a following word would take.

    Args:
        known: The numbers of such tokens that earlier calls have found, by a prompt's last word.
    """
    if not prompt[-1:].isspace():
        return tokens
    known = {} if known is None else known
    if (word := _last_word(prompt)) not in known:
        alone, answered = token_ids(tokenizer, [word, f"{word}a"])
        known[word] = len(alone) - common_length(alone, answered)
    return tokens[: len(tokens) - known[word]] or tokens


def lead_of(tokenizer: PreTrainedTokenizerBase, prompt: str, tokens: list[int]) -> str:
    """Return the white space at the end of a plain prompt that its tokens lack. The model writes it again."""
    if not prompt[-1:].isspace():
        return ""
    read = str(tokenizer.decode(tokens, clean_up_tokenization_spaces=False))
    return prompt[len(prompt.rstrip()) :].removeprefix(read[len(read.rstrip()) :])


def _continued(tokenizer: PreTrainedTokenizerBase, text: str) -> list[int]:
    """Return the tokens of a text that follows others, without the space that SentencePiece puts before it."""
    lead, both, alone = token_ids(tokenizer, [LEAD, LEAD + text, text])
    return both[len(lead) :] if both[: len(lead)] == lead and both[len(lead) :] else alone


def _last_word(text: str) -> str:
    """Return the last word of a text, with the white space on both sides of it."""
    parts = text.rsplit(None, 1)
    return text[len(parts[0]) :] if len(parts) == 2 else text


def encode_pairs(
    tokenizer: PreTrainedTokenizerBase, texts: Sequence[tuple[str, str, str]], max_length: int
) -> list[Example]:
    """Return an encoder-decoder's examples: `tokens` of source and target, the target's `start`, and `cut`.

    Source and target are tokenized apart, each with the tokenizer's special tokens, and each is cut to `max_length`.

    Args:
        texts: Source, target, and the place of the row for messages.

    Raises:
        DataError: A source or a target has no token.
    """
    sources = _tokenize(tokenizer, "text", [source for source, _, _ in texts], max_length)
    targets = _tokenize(tokenizer, "text_target", [target.strip() for _, target, _ in texts], max_length)
    examples: list[Example] = []
    for (source, source_cut), (target, target_cut), (_, _, place) in zip(sources, targets, texts, strict=True):
        if not source or not target:
            what = f"The {'target' if source else 'prompt'} has no token."
            raise DataError(what, where=place, advice="Remove the row, or complete it.")
        examples.append({"tokens": source + target, "start": [len(source)], "cut": [int(source_cut or target_cut)]})
    return examples


def _tokenize(
    tokenizer: PreTrainedTokenizerBase, argument: str, texts: list[str], max_length: int
) -> list[tuple[list[int], bool]]:
    """Return each text's tokens, and whether it was cut. Translation models tokenize a `text_target` differently."""

    def tokens(given: list[str], **limits: Any) -> list[list[int]]:
        ids: list[list[int]] = tokenizer(**{argument: given}, verbose=False, **limits)["input_ids"]
        return ids

    results = []
    for text, ids in zip(texts, tokens(texts), strict=True):
        is_cut = len(ids) > max_length
        if is_cut:  # by the tokenizer, which keeps the special tokens at the end
            ids = tokens([text], truncation=True, max_length=max_length)[0]
        results.append((ids, is_cut))
    return results


def require_unicode(text: str, place: str) -> None:
    """Raise DataError if a text has an unpaired surrogate."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        what = f"The text has an unpaired surrogate: {text[max(0, error.start - 20) : error.end]!a}."
        raise DataError(what, where=place, advice="Remove that last character.") from error


def clipped_chat(chat: Rendered, max_length: int) -> Rendered:
    """Return a chat with `clipped_prompt` before its first trained span, and `clipped` text from there on."""
    start = chat.spans[0][0]
    prompt = clipped_prompt(chat.text[:start], max_length)
    text = prompt + clipped(chat.text[start:], max_length)
    if len(text) == len(chat.text):
        return chat
    shift = start - len(prompt)
    spans = [(first - shift, min(last - shift, len(text))) for first, last in chat.spans if first - shift < len(text)]
    return Rendered(text, tuple(spans))


def truncate_pair(
    tokens: list[int],
    boundaries: list[int],
    place: str,
    bos: int | None,
    max_length: int,
    reserved: int = 0,
    prefix_length: int = 0,
) -> Example:
    """Return an example of at most `max_length` tokens. The prompt is what comes before the first boundary."""
    start = boundaries[0]
    if len(boundaries) == 1 and 0 < start < len(tokens) <= max_length - reserved:  # most rows fit
        return {"tokens": tokens, "start": [start], "cut": [0]}
    answer_room = max_length - min(start, max_length // 2)
    answer = tokens[start : start + answer_room]
    room = max_length - max(len(answer), reserved)
    kept = tokens[:start]
    if start > room:
        head = min(room, max(prefix_length, int(tokens[0] == bos)))
        kept = tokens[:head] + tokens[start - room + head : start]
    if not answer:
        raise DataError("The answer has no token to learn.", where=place, advice="Remove the row, or complete it.")
    if len(kept) + len(answer) < 2:
        what = "The answer has no token to learn: the prompt is empty, and a first token is never predicted."
        raise DataError(what, where=place, advice="Remove the row, complete it, or give task.prompt a fixed text.")
    starts = [len(kept) + boundary - start for boundary in boundaries if boundary - start < len(answer)]
    return {"tokens": kept + answer, "start": starts, "cut": [int(len(kept) + len(answer) < len(tokens))]}


def cut_to(example: Example, place: str, bos: int | None, max_length: int, reserved: int = 0) -> Example:
    """Truncate an example. It keeps its other columns, and the mark of an earlier cut."""
    length = len(example["tokens"])
    starts = [start for start in example["start"] if start < length]
    if starts and 2 <= length <= max_length - reserved:
        return {**example, "start": starts}
    kept = truncate_pair(list(example["tokens"]), list(example["start"]), place, bos, max_length, reserved)
    return {**example, **kept, "cut": [example["cut"][0] or kept["cut"][0]]}


def trained_mask(length: int, boundaries: Sequence[int]) -> list[bool]:
    """Return which tokens of an example are trained, from its `start`."""
    return [bisect_right(boundaries, position) % 2 == 1 for position in range(length)]


class _Piece(NamedTuple):
    """A part of a chat that is tokenized by itself. One that `continues` another begins with a trained span."""

    text: str
    spans: Sequence[Span]
    continues: bool


class ChatTokenizer:
    """Tokenizes a chat as a whole, unless a prompt would then end with other tokens than when the model generates."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase) -> None:
        self._tokenizer = tokenizer
        lead, word, both = token_ids(tokenizer, [LEAD, "a", LEAD + "a"])
        adds_space = both[: len(lead)] == lead and both[len(lead) :] not in (word, [])
        self._lead = LEAD if adds_space else ""
        self._lead_tokens = len(lead) if adds_space else 0

    def examples(self, texts: Sequence[tuple[Rendered, str]], max_length: int) -> Iterator[Example]:
        """Yield the examples of chats, each given with its row's place. Only text far beyond `max_length` is cut.

        Raises:
            DataError: A chat has a character that no tokenizer takes.
        """
        chats = [clipped_chat(rendered, max_length) for rendered, _ in texts]
        pieces = []
        for chat, (_, place) in zip(chats, texts, strict=True):
            require_unicode(chat.text, place)
            cuts = [start for start, _ in chat.spans if _follows_loose_space(chat.text, start)]
            pieces.append(_split(_Piece(chat.text, chat.spans, False), cuts))
        batches = sized_chunks(chain.from_iterable(pieces), lambda piece: len(piece.text), _BATCH_CHARACTERS)
        encoded = chain.from_iterable(map(self._encode, batches))
        for chat, of_chat, (whole, _) in zip(chats, pieces, texts, strict=True):
            tokens, boundaries = next(encoded) if len(of_chat) == 1 else _joined(islice(encoded, len(of_chat)))
            yield {"tokens": tokens, "start": boundaries, "cut": [int(chat is not whole)]}

    def _encode(self, pieces: list[_Piece]) -> Iterator[_Tokens]:
        texts = [self._lead + piece.text if piece.continues else piece.text for piece in pieces]
        encoded = self._tokenizer(texts, add_special_tokens=False, return_attention_mask=False, verbose=False)
        encodings = encoded.encodings or [None] * len(pieces)  # a tokenizer written in Python has no offsets
        for piece, text, tokens, encoding in zip(pieces, texts, encoded["input_ids"], encodings, strict=True):
            offsets = None if encoding is None else encoding.offsets
            shift = len(text) - len(piece.text)
            skipped = self._lead_tokens if shift else 0
            boundaries = []
            merged = []
            for start, end in piece.spans:
                first = self._first_token(text, start + shift, tokens, offsets) if start else skipped
                if first is None:
                    merged.append(start)
                else:
                    boundaries += [first - skipped, self._tokens_up_to(text, end + shift, offsets) - skipped]
            yield _joined(self._encode(_split(piece, merged))) if merged else (tokens[skipped:], boundaries)

    def _first_token(self, text: str, start: int, tokens: list[int], offsets: list[Span] | None) -> int | None:
        """Return the index of the token that begins at a character, or None if a token has text on both sides."""
        if offsets is None:
            (before,) = token_ids(self._tokenizer, [text[:start]])
            return len(before) if tokens[: len(before)] == before else None
        first = bisect_right(offsets, start, key=_END)
        return None if first < len(offsets) and offsets[first][0] < start else first

    def _tokens_up_to(self, text: str, end: int, offsets: list[Span] | None) -> int:
        """Count the tokens before a character. The last of them may take white space after it."""
        if offsets is None:
            return len(token_ids(self._tokenizer, [text[:end]])[0])
        count = bisect_left(offsets, end, key=_START)
        return count - 1 if count and text[end : offsets[count - 1][1]].strip() else count


def _follows_loose_space(text: str, position: int) -> bool:
    """Return whether the white space before a position may be other tokens once a word follows it."""
    return position > 1 and (text[position - 1] == " " or text[position - 2 : position].isspace())


def _split(piece: _Piece, cuts: list[int]) -> list[_Piece]:
    """Cut a piece at the starts of some of its spans."""
    if not cuts:
        return [piece]
    pieces = []
    for first, last in pairwise([0, *cuts, len(piece.text)]):
        spans = [(start - first, end - first) for start, end in piece.spans if first <= start < last]
        pieces.append(_Piece(piece.text[first:last], spans, piece.continues or first > 0))
    return pieces


def _joined(pieces: Iterable[_Tokens]) -> _Tokens:
    (tokens, boundaries), *others = pieces
    for more_tokens, more_boundaries in others:
        boundaries += [len(tokens) + boundary for boundary in more_boundaries]
        tokens += more_tokens
    return tokens, boundaries
