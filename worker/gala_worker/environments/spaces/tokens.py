"""The space of a text as a tokeniser's ids."""

from __future__ import annotations

import functools
import json
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
from gymnasium import spaces

from gala.errors import SimulatorError, describe_exception
from gala_worker.system.notices import notify

MAX_LENGTH: Final = 65_536
VOCABULARY: Final = "vocabulary_crc"
"""The attribute of the ids' Box that identifies the tokeniser; see `_hash_vocabulary`."""
_FILE: Final = "tokenizer.json"
_SAMPLED_WORDS: Final = 64
_reported_lengths: set[int] = set()


class Tokens(spaces.Dict):
    """The space of one text as `input_ids` and `attention_mask`, both int64 [length] and padded on the right."""

    def __init__(self, tokenizer: str | None = None, length: int = 32) -> None:
        """Load the tokeniser.

        Args:
            tokenizer: a model's name on the Hugging Face Hub, its folder, or its tokenizer.json. None: UTF-8 bytes.
            length: the number of tokens, with the special ones. A longer text is cut, with a warning.
        Raises:
            SimulatorError: the tokeniser cannot be loaded, or the length is invalid.
        """
        if type(length) is not int or not 1 <= length <= MAX_LENGTH:
            raise SimulatorError(f"length must be a whole number from 1 to {MAX_LENGTH:,}, got {length!r:.40}")
        if tokenizer is not None and Path(tokenizer).exists():  # another process may have another working directory
            tokenizer = str(Path(tokenizer).absolute())
        self.tokenizer, self.length = tokenizer, length
        loaded = None if tokenizer is None else _load_tokenizer(tokenizer, length)
        highest = {"input_ids": loaded.size - 1 if loaded else 255, "attention_mask": 1}
        super().__init__([(key, spaces.Box(0, high, (length,), np.int64)) for key, high in highest.items()])
        vars(self["input_ids"])[VOCABULARY] = loaded.checksum if loaded else 0

    def encode(self, text: str) -> dict[str, npt.NDArray[np.int64]]:
        """Return the element of this space for a text. Raises: SimulatorError if it is no string."""
        if not isinstance(text, str):
            raise SimulatorError(f"a text observation must be a str, got {text!r:.80}")
        content = text.encode(errors="replace")
        if self.tokenizer is None:
            ids, is_cut = [*content[: self.length].ljust(self.length, b"\0")], len(content) > self.length
            mask = np.arange(self.length) < len(content)
        else:
            found, is_cut = _load_tokenizer(self.tokenizer, self.length).encode(content.decode())
            ids, mask = found.ids, found.attention_mask
        if is_cut and self.length not in _reported_lengths:
            _reported_lengths.add(self.length)
            notify(
                f"a text has more than {self.length} tokens, and is cut off; raise the length of Tokenize",
                source=__name__,
            )
        return {"input_ids": np.array(ids, np.int64), "attention_mask": np.array(mask, np.int64)}


class _Tokenizer(NamedTuple):
    """A tokeniser for one length."""

    encode: Callable[[str], tuple[Any, bool]]
    """Returns a `tokenizers.Encoding` of that length, and whether the text was cut."""
    size: int
    checksum: int


@functools.cache
def _load_tokenizer(name: str, length: int) -> _Tokenizer:
    """Load a tokeniser with any version of `tokenizers`. It imports no torch."""
    try:
        import tokenizers

        settings = json.loads(_find_file(name).read_text(encoding="utf-8-sig"))
        tokenizer: Any = tokenizers.Tokenizer.from_str(json.dumps(settings | {"padding": None, "truncation": None}))
        if is_compiled := hasattr(tokenizer, "compile"):  # from 1.0 on, only the result of that encodes
            tokenizer = tokenizer.compile()
        special = len(tokenizer.encode("").ids)
    except ImportError as error:
        raise SimulatorError(f"{error}; install tokenizers, or list it in spec.code.requirements") from error
    except Exception as error:  # tokenizers raises the base class
        raise SimulatorError(
            f"the tokenizer {name} cannot be loaded: {describe_exception(error)}; name a model or a folder that has a "
            f"{_FILE}, which AutoTokenizer's save_pretrained writes"
        ) from error
    if length <= special:
        raise SimulatorError(f"length must exceed the {special} special tokens of {name}, got {length}")
    pad_ids = (settings.get("padding") or {}).get("pad_id"), *map(tokenizer.token_to_id, ("[PAD]", "<pad>")), 0
    pad_id = next(each for each in pad_ids if each is not None)
    checksum = _hash_vocabulary(tokenizer, pad_id, is_random=bool(settings["model"].get("dropout")))
    if is_compiled:
        classes = vars(tokenizers)
        fit = {"padding": classes["Padding"](length=length, pad_id=pad_id), "truncation": classes["Truncation"](length)}
    else:
        tokenizer.enable_padding(length=length, pad_id=pad_id)
        tokenizer.enable_truncation(length)

    def encode(text: str) -> tuple[Any, bool]:
        if is_compiled:
            found = tokenizer.encode(text, **fit)
            return found, bool(found.attention_mask[-1]) and len(tokenizer.encode(text)) > length
        found = tokenizer.encode(text)
        return found, bool(found.overflowing)

    return _Tokenizer(encode, tokenizer.get_vocab_size(), checksum)


def _hash_vocabulary(tokenizer: Any, pad_id: int, *, is_random: bool) -> int:
    """Return the CRC-32 of the vocabulary and of the ids of some texts, which show how text is normalised and split.

    The tokeniser's file would not do: libraries write equal tokenisers in different ways.
    """
    vocabulary = sorted(tokenizer.get_vocab().items())
    words = [word for word, _ in vocabulary[:: len(vocabulary) // _SAMPLED_WORDS + 1]]
    texts = [*words, *map(str.upper, words), " ".join(words), "A café,  2 doors 你好.\n"]
    ids = {}
    for text in () if is_random else texts:
        with suppress(Exception):  # a vocabulary without a token for unknown words
            ids[text] = tokenizer.encode(text).ids
    return zlib.crc32(ascii((vocabulary, pad_id, ids)).encode())


def _find_file(name: str) -> Path:
    """Return a tokeniser's file. The cache comes first, since each of many simulators' processes would ask the hub."""
    if (path := Path(name)).exists():
        return path / _FILE if path.is_dir() else path
    import huggingface_hub

    if isinstance(cached := huggingface_hub.try_to_load_from_cache(name, _FILE), str):
        return Path(cached)
    try:
        return Path(huggingface_hub.hf_hub_download(name, _FILE))
    finally:
        # An open connection would be taken for one to the simulator's server. Before 1.0 there is no close_session.
        getattr(huggingface_hub, "close_session", huggingface_hub.get_session().close)()
