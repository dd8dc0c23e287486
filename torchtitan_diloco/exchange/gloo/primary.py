"""Apply the restart rule of ``outer.history.membership`` to the Lighthouse's views.

A view is *primary*, as in Galera, if all members are running in it. Only the islands of a primary view may commit slots.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from torchtitan_diloco.exchange.gloo.peers import Note, Peer
from torchtitan_diloco.exchange.gloo.restart_files import MembershipFile
from torchtitan_diloco.exchange.transport import Hello
from torchtitan_diloco.outer.history.membership import RUNNING, WAITING, Presence, SavedMembership
from torchtitan_diloco.util.runtime import end_training_unless, start_thread, threading, time

WRITE_S = 1.0  # how long a change waits for the disk before its write continues in the background


def presence(peer: Peer) -> Presence:
    if peer.note is None:
        return Presence(peer.island, peer.phase, peer.tokens_total)
    return Presence(peer.island, peer.phase, peer.note.standing, peer.note.site)


def has_final_state(peers: Sequence[Peer]) -> bool:
    """Whether a finished island serves the final state, which any island may take."""
    return any(p.phase in RUNNING and p.note and p.note.has_finished for p in peers)


def _has_lost_file(island: int, own: SavedMembership, known: SavedMembership) -> bool:
    """Whether ``island`` has been a member, but no longer has its ``own`` record of the members.

    It may have admitted any island, so its peers' knowledge replaces that record only when all islands are present.
    """
    return not own.islands and island in known.islands


class PrimaryComponent:
    """Keeps one island's saved membership. Thread-safe. A change is on the disk before any peer learns of it.

    The quorum thread, the probes and the thread that joins all make changes. A stalled disk must not hold up the first
    two, or peers would evict a healthy island. So a slow write continues in the background, and the island announces
    the previous membership meanwhile, with ``Note.is_saving``.

    Args:
        phase: Returns the island's present phase, which may be newer than that in a view.

    Attributes:
        standing: That of the island's latest committed state.
    """

    def __init__(self, hello: Hello, standing: int, phase: Callable[[], str]) -> None:
        self._hello = hello
        self._phase = phase
        self.standing = standing
        self.file = MembershipFile(hello.folder)
        self.saved = self.file.read()
        self._announced = self.saved
        self._no_write = threading.Event()  # clear while a write runs in the background
        self._no_write.set()
        self._standings: dict[int, int] = {}  # by island, from the latest view that included it
        self._lock = threading.RLock()
        self._is_closed = False

    @property
    def is_saving(self) -> bool:
        """Whether a change has yet to reach the disk."""
        return self.saved != self._announced

    def note(self) -> Note:
        """Return what the island tells its peers. Only an island that is not ready waits for the disk."""
        with self._lock:
            if self._phase() != "ready":
                # Peers may remove an island that waits or leaves, so they must first learn whom it has removed.
                self._flush()
            hello = self._hello
            announced = self._announced  # read once, because a background write sets it without the lock
            return Note(
                announced, self.standing, hello.site, hello.finished, is_saving=self.saved != announced
            )

    def close(self) -> None:
        """Ignore later views, because the island's next connection may own the file by then."""
        with self._lock:
            self._flush()
            self._is_closed = True

    # ---- changes ---------------------------------------------------------------------------------------------------

    def on_view(self, peers: Sequence[Peer], may_evict: Callable[[Collection[int]], bool]) -> None:
        """Update the members. ``may_evict`` says whether absent members cannot have continued without this island."""
        with self._lock:
            known = self.known(peers)
            me = self._me()
            unheard = self._unheard(known, peers)
            if not me.is_running and unheard and _has_lost_file(me.island, self.saved, known):
                return  # its membership stays empty, which tells its peers and its next job
            shown = next((presence(p) for p in peers if p.member == self._hello.member), None)
            if shown is None or shown.phase != me.phase:  # the next view will show the new phase
                self._save(known)
                return

            others = [p for p in peers if p.island != me.island]
            if me.is_running:
                # It keeps committing, so a newcomer only has to reach what the previous view showed of it.
                caught_up = self._standings.get(me.island, me.standing)
            else:
                # Islands that wait or leave are rivals for the membership, so all must compare the same standings.
                me = shown
                caught_up = me.standing
                others = [
                    p
                    for p in others
                    if not (unheard and p.note and _has_lost_file(p.island, p.note.saved, known))
                ]
            self._standings |= {p.island: presence(p).standing for p in peers}

            saved = known
            is_founded = not known.islands and all(p.phase != "founder" for p in peers)
            if me.is_running and is_founded:
                saved = saved.admit(me.island, me.site)
                caught_up = 0
            saved = saved.after_meeting(me, map(presence, others), caught_up)

            absent = saved.members - {p.island for p in peers}
            has_seen_them = absent <= self._standings.keys()
            if absent and has_seen_them and may_evict(absent):
                saved = saved.after_losing(me, {i: self._standings.get(i, 0) for i in absent})
            self._save(saved)

    def on_message(self, peer: Peer) -> None:
        """Remove a peer that says it has left. The Lighthouse may form no further quorum before that peer exits."""
        with self._lock:
            if not (self.saved.islands and peer.note and peer.note.saved.islands):
                return  # see ``_has_lost_file``
            saved = self.known([peer])
            me = self._me()
            if peer.phase == "left" and me.phase in ("ready", "left"):
                saved = saved.after_meeting(me, [presence(peer)], me.standing)
            self._save(saved)

    def found(self) -> None:
        """Make this island the first member of a new run."""
        with self._lock:
            if not self.saved.islands:
                self._save(self.saved.admit(self._hello.island, self._hello.site))

    def take_over(self, other_term: int = 0) -> None:
        """Make this island the only member, whatever other islands hold. ``other_term`` is the highest that they have."""
        with self._lock:
            # The time ranks this takeover above an earlier one that this island has not heard of.
            term = max(self.saved.term + 1, other_term + 1, int(time.time()))
            self._save(SavedMembership(term).admit(self._hello.island, self._hello.site))
            self._flush()  # the user's override is deleted next

    def _save(self, saved: SavedMembership) -> None:
        """Adopt ``saved`` and write it. If an earlier write is still running, a later view writes it."""
        if self._is_closed:
            return
        self.saved = saved
        needs_write = self.is_saving or self.file.has_failed
        if needs_write and self._no_write.is_set():
            self._no_write.clear()
            on_failure = end_training_unless(lambda: self._is_closed)
            start_thread("membership-file", self._write, saved, on_failure=on_failure)
            self._no_write.wait(WRITE_S)

    def _flush(self) -> None:
        """Wait until all changes are written."""
        self._no_write.wait()
        if self.is_saving:
            self._write(self.saved)

    def _write(self, saved: SavedMembership) -> None:
        try:
            self.file.write(saved)
            self._announced = saved
        finally:
            self._no_write.set()

    def _me(self) -> Presence:
        return Presence(self._hello.island, self._phase(), self.standing, self._hello.site)

    # ---- queries ---------------------------------------------------------------------------------------------------

    def known(self, peers: Sequence[Peer]) -> SavedMembership:
        """Return this island's knowledge, combined with that of ``peers``."""
        return self.saved.merged(p.note.saved for p in peers if p.note)

    def is_primary(self, peers: Sequence[Peer]) -> bool:
        """Whether the running islands of this view hold the newest model, so that they may commit slots."""
        running = [p for p in peers if p.phase in RUNNING]
        if has_final_state(running):  # no model is newer than the final one
            return True
        group = [presence(p) for p in running]
        # This island may have committed more than the view shows.
        group += [
            replace(each, standing=self.standing) for each in group if each.island == self._hello.island
        ]
        return bool(group) and not self.known(peers).awaited_by(group)

    def awaited(self, peers: Sequence[Peer]) -> list[int]:
        """Return the islands without which this island may not restart the run."""
        ahead = [p.island for p in peers if p.phase in WAITING and presence(p).standing > self.standing]
        known = self.known(peers)
        has_lost_file = _has_lost_file(self._hello.island, self.saved, known)
        unheard = self._unheard(known, peers) if has_lost_file else []
        return unheard or known.awaited_by([self._me()]) or ahead

    def _unheard(self, known: SavedMembership, peers: Sequence[Peer]) -> list[int]:
        """Return all absent islands, whether or not they are known as members."""
        islands = {*known.islands, *range(self._hello.num_islands)}
        return sorted(islands - {p.island for p in peers})
