"""Send requests to the Hugging Face Hub with a timeout and bounded retries, and explain a failure by its cause.

huggingface_hub resumes a broken transfer. But it does not repeat a request for a repository's description or for the first
page of its files, nor a transfer that gets a server error, and it waits for those descriptions and pages without a limit.
"""

import errno
import logging
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from functools import partial
from http import HTTPStatus
from typing import Any, Literal
from urllib.parse import quote

from torchtitan_diloco.errors import FULL, Absent, UserError, error_chain
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)

PAUSES_S: tuple[float, ...] = (1, 2, 4, 8, 16)
"""The pause before each repetition of a request, unless the Hub asks for a longer one."""
LONGEST_PAUSE_S = 600
"""The Hub counts requests in windows of five minutes."""
LEAST_TIMEOUT_S: float = 30
"""For the reply to an API request. A larger HF_HUB_DOWNLOAD_TIMEOUT raises it."""
LONGEST_TIMEOUT_S = 86400
"""An HF_HUB_ETAG_TIMEOUT of decades would overflow in the client of huggingface_hub 2."""

_LOG_IN = "request access on its page at Hugging Face, and run `hf auth login` with that account"
_CONNECT = "repeat the command on a machine that reaches the Hub, such as a login node"
_UNWRITABLE = (*FULL, errno.EACCES, errno.EROFS)
_SHA256 = re.compile(r"[0-9a-f]{64}")
_is_asking: ContextVar[bool] = ContextVar("is_asking", default=False)


@dataclass(frozen=True, slots=True)
class Repository:
    """A dataset or a model on the Hub. Its methods raise UserError.

    Attributes:
        revision: A commit, a branch or a tag; "" = the default branch.
        setting: The key or option that names it, for messages.
        is_patient: Whether a failed request is repeated.
    """

    kind: Literal["dataset", "model"]
    name: str
    revision: str
    setting: str
    is_patient: bool = True

    def commit(self) -> str:
        """Return the commit that the revision has now."""
        return str(self._description("sha")["sha"])

    def card(self) -> Any:
        """Return the metadata at the top of the README, which can have any form."""
        return self._description("cardData").get("cardData")

    def files(self, folder: str = "", *, recursive: bool = True) -> Iterator[tuple[str, int, str]]:
        """Yield the name, the size and the SHA-256 of the files below a folder. The Hub has "" for small files."""
        below = f"/{quote(folder, safe='')}" if folder else ""
        url = f"{self._api}/tree/{quote(self.revision, safe='')}{below}?recursive={recursive}"
        while url:
            entries, url = self._get(url)
            for entry in entries:
                if entry["type"] != "file":
                    continue
                sha256 = entry["lfs"]["oid"] if entry.get("lfs") else ""
                if is_masked(sha256):
                    raise Absent(
                        f"{self.setting}: {self.name} is gated, and this account lacks access; {_LOG_IN}"
                    )
                yield entry["path"], entry["size"], sha256

    @property
    def _api(self) -> str:
        from huggingface_hub import constants

        return f"{constants.ENDPOINT}/api/{self.kind}s/{self.name}"

    def _description(self, field: str) -> Any:
        revision = f"/revision/{quote(self.revision, safe='')}" if self.revision else ""
        return self._get(f"{self._api}{revision}?expand={field}")[0]

    def _get(self, url: str) -> tuple[Any, str]:
        return ask(self.setting, self.name, partial(_get_page, url), is_patient=self.is_patient)


def is_masked(sha256: str) -> bool:
    """Return whether a listed hash is hidden. Without access, the Hub lists a gated repository's files with asterisks."""
    return bool(sha256) and not _SHA256.fullmatch(sha256)


def _get_page(url: str) -> tuple[Any, str]:
    """Return the reply's JSON, and the URL of the next page or ""."""
    from huggingface_hub.utils import build_hf_headers, get_session, hf_raise_for_status

    response = get_session().get(url, headers=build_hf_headers(), timeout=_timeout_s())
    hf_raise_for_status(response)
    return response.json(), response.links.get("next", {}).get("url", "")


def _timeout_s() -> float:
    from huggingface_hub import constants

    return max(LEAST_TIMEOUT_S, constants.HF_HUB_DOWNLOAD_TIMEOUT)


def ask[T](setting: str, subject: str, request: Callable[[], T], *, is_patient: bool = True) -> T:
    """Return the result of a call of huggingface_hub, which is repeated after a failure that may pass.

    Raises:
        UserError: The call has failed for good, or has raised that itself.
    """
    pauses = iter(PAUSES_S if is_patient else ())
    while True:
        try:
            return _with_timeouts(request)
        except UserError:
            raise
        except Exception as error:  # the exception classes depend on the hub client's HTTP library
            cause = _cause_of(error)
            pause_s = next(pauses, None)
            if pause_s is None or not cause.may_pass:
                raise Absent(
                    f"{setting}: cannot fetch {subject} from the Hugging Face Hub ({cause.problem}); {cause.remedy}"
                ) from error
        pause_s = max(pause_s, cause.wait_s)
        logger.warning("cannot fetch %s (%s); trying again in %.0f s", subject, cause.problem, pause_s)
        time.sleep(pause_s)


def _with_timeouts[T](request: Callable[[], T]) -> T:
    """Functions such as ``snapshot_download`` have no argument for the timeout, so a hook of the shared client sets it."""
    from huggingface_hub.utils import get_session

    hooks = get_session().event_hooks["request"]
    if _limit_wait not in hooks:
        hooks.append(_limit_wait)
    token = _is_asking.set(True)
    try:
        return request()
    finally:
        _is_asking.reset(token)


def _limit_wait(request: Any) -> None:
    if _is_asking.get():  # the user's own requests stay as they are
        limits = request.extensions["timeout"]
        request.extensions["timeout"] = {
            phase: min(limit or _timeout_s(), LONGEST_TIMEOUT_S) for phase, limit in limits.items()
        }


def is_network_error(error: BaseException) -> bool:
    """Return whether a request has caused an error. huggingface_hub 2 has another HTTP library, with the same names."""
    classes = (kind.__name__ for cause in error_chain(error) for kind in type(cause).__mro__)
    return "HTTPError" in classes


@dataclass(frozen=True, slots=True)
class _Cause:
    problem: str
    remedy: str
    may_pass: bool = False
    wait_s: float = 0


def _cause_of(error: Exception) -> _Cause:
    from huggingface_hub import errors

    chain = list(error_chain(error))
    for cause in chain:
        if isinstance(cause, errors.OfflineModeIsEnabled):
            return _Cause("HF_HUB_OFFLINE is set", f"unset it, or {_CONNECT}")
        if isinstance(cause, errors.HFValidationError):
            return _Cause(str(cause), "correct the name")
        if isinstance(cause, errors.HfHubHTTPError):
            return _cause_of_reply(cause)
        if isinstance(cause, OSError) and cause.errno in _UNWRITABLE and not is_network_error(error):
            remedy = "free some space" if cause.errno in FULL else "make its folder writable"
            return _Cause(f"cannot write it: {cause.strerror}", f"{remedy}, and repeat the command")
    problem = " ".join(str(chain[-1]).split())[:200] or type(chain[-1]).__name__
    return _Cause(problem, f"{_CONNECT}, and check HF_ENDPOINT and https_proxy", may_pass=True)


def _cause_of_reply(error: Any) -> _Cause:
    from huggingface_hub import errors

    status = error.response.status_code
    if isinstance(error, errors.GatedRepoError):
        return _Cause("it is gated, and this account lacks access", _LOG_IN)
    if isinstance(error, errors.RevisionNotFoundError):
        return _Cause("it has no such revision", "correct what follows the @")
    if isinstance(error, errors.EntryNotFoundError):
        return _Cause("it has no such file or folder", "correct the end of the address")
    if isinstance(error, errors.RepositoryNotFoundError):
        return _Cause("it does not exist, or is private", "correct the name, or run `hf auth login`")
    if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        return _Cause(
            f"status {status}", "check the token with `hf auth whoami`, and that it may read this repository"
        )
    wait_s = _wait_s(error.response)
    may_pass = wait_s <= LONGEST_PAUSE_S
    later = (
        f"repeat the command {f'in {wait_s:.0f} s' if wait_s else 'later'}, which keeps the finished files"
    )
    if status == HTTPStatus.TOO_MANY_REQUESTS:
        return _Cause("status 429, too many requests", later, may_pass, wait_s)
    if status == HTTPStatus.REQUEST_TIMEOUT or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return _Cause(f"status {status}, a failure of the server", later, may_pass, wait_s)
    return _Cause(f"status {status}", "check the name and HF_ENDPOINT")


def _wait_s(response: Any) -> float:
    """Return the pause that a reply asks for in Retry-After, as seconds or a date, or in the Hub's RateLimit."""
    from huggingface_hub.utils import parse_ratelimit_headers

    asked = response.headers.get("Retry-After", "").strip()
    if asked.isdecimal():
        return float(asked)
    with suppress(ValueError):  # the header may be absent
        return max(0.0, float(parsedate_to_datetime(asked).timestamp() - time.time()))
    limit = parse_ratelimit_headers(response.headers)
    return float(limit.reset_in_seconds + 1) if limit and not limit.remaining else 0
