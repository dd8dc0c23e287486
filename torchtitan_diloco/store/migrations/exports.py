"""How to read the Hugging Face exports of earlier releases."""

from collections.abc import Mapping
from typing import Any

_DECLARED_CLASS = "PreTrainedTokenizerFast"


def tokenizer_loader(settings: Mapping[str, Any]) -> str:
    """Name the class of ``transformers`` that loads the tokenizer with this tokenizer_config.json.

    For some families, AutoTokenizer overrules the class that an export declares. Earlier releases did not prevent that.
    """
    return _DECLARED_CLASS if settings.get("tokenizer_class") == _DECLARED_CLASS else "AutoTokenizer"
