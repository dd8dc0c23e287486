"""The one tokenizer class for corpora, conversations and TorchTitan's loaders."""

import hashlib
import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import jinja2
import jinja2.ext
import jinja2.parser
from jinja2 import nodes
from torchtitan.components.tokenizer import HuggingFaceTokenizer

from torchtitan_diloco.config.tokenizer import SPECIAL_KEYS
from torchtitan_diloco.data.preparing.tokenizer_files import (
    GENERATION_MARK,
    added_tokens,
    chat_templates,
    declared_tokens,
    follow_settings,
)
from torchtitan_diloco.errors import UserError

SETTING = "model.hf_assets_path"


class _GenerationTags(jinja2.ext.Extension):
    """Puts ``GENERATION_MARK`` before and after the content of transformers' ``{% generation %}`` blocks."""

    tags = {"generation"}

    def parse(self, parser: jinja2.parser.Parser) -> list[nodes.Node]:
        line = next(parser.stream).lineno
        block = nodes.Scope(parser.parse_statements(("name:endgeneration",), drop_needle=True))
        before, after = (nodes.Output([nodes.TemplateData(GENERATION_MARK)]) for _ in range(2))
        return [node.set_lineno(line) for node in (before, block, after)]


class Tokenizer(HuggingFaceTokenizer):
    """TorchTitan's tokenizer, which also follows the settings that transformers saves beside ``tokenizer.json``.

    It never pads or truncates, and compiles a chat template only when that is used.

    Attributes:
        end_id: The token that ends a document, also if tokenizer_config.json does not declare it.
        special_tokens: The named tokens, such as "eos_token", which chat templates use as variables.
        templates: The source of each chat template, by name.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(HuggingFaceTokenizer.Config):
        """Declared here so that it builds this tokenizer."""

    def __init__(self, config: Config | None = None, *, tokenizer_path: str) -> None:
        self._compiled: dict[str, jinja2.Template] = {}
        super().__init__(config, tokenizer_path=tokenizer_path)
        folder, backend = Path(tokenizer_path), self.tokenizer
        self.templates = chat_templates(folder, SETTING)
        self.end_id = follow_settings(backend, folder, self.eos_id, SETTING)
        self._infer_should_add_bos_eos()  # it took padding for tokens that the post-processor adds
        self.special_tokens, _ = declared_tokens(folder, SETTING)
        if self.end_id is not None:
            self.special_tokens.setdefault("eos_token", backend.id_to_token(self.end_id))

    def added_tokens(self) -> dict[int, str]:
        return added_tokens(self.tokenizer)

    def identity(self, chat: bool) -> dict[str, Any]:
        """Return what gives the ids their meaning, apart from the vocabulary's files. ``chat`` adds the templates."""
        found = {key: self.special_tokens.get(key) for key in SPECIAL_KEYS}
        found["added_tokens"] = _digest([self.added_tokens(), self.tokenizer.encode_special_tokens])
        if chat:
            found["chat_template"] = _digest(self.templates)
        return {f"tokenizer.{key}": value for key, value in found.items()}

    def set_chat_template(self, template: Any) -> None:
        self.templates = {"default": template}

    def render(self, name: str, /, **variables: Any) -> str:
        """Render one of the ``templates``, with ``GENERATION_MARK`` around each generation block."""
        source = self.templates[name]
        if source not in self._compiled:
            super().set_chat_template("")
            environment = self._chat_template.environment
            environment.add_extension(_GenerationTags)
            self._compiled[source] = environment.from_string(source)
        return self._compiled[source].render(variables)

    def apply_chat_template(self, messages: Any, **variables: Any) -> str:
        """Render as TorchTitan does, for its own loaders."""
        if "default" not in self.templates:
            raise ValueError(f"{self.tokenizer_path} has no chat template")
        return self.render("default", messages=messages, **variables).replace(GENERATION_MARK, "")

    def plain(self) -> HuggingFaceTokenizer:
        """Load the same files with TorchTitan's own class. Raises UserError."""
        try:
            plain = HuggingFaceTokenizer(tokenizer_path=self.tokenizer_path)
        except (jinja2.TemplateError, TypeError) as error:
            raise UserError(
                f'{SETTING}: training.chat_encoding = "torchtitan" cannot use this chat template ({error}); restore the '
                'earlier template, or start a run with "transformers"'
            ) from error
        # TorchTitan 0.5 would give these to the template, and add no BOS before one. That changes the run's tokens.
        plain.bos_token = plain.eos_token = None
        return plain


def _digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]
