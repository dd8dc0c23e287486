"""The parts of ``threading`` and ``time`` that the hub client uses, on a virtual clock."""

import math
import threading
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

from greenlet import getcurrent, greenlet

from harness.virtual_clock import VirtualClock
from harness.virtual_network import Killed
from torchtitan_diloco.util import runtime

ALIVE = SimpleNamespace(killed=False)
REAL_THREADS = {"close-file", "hedge", "hub-store", "torch-threads"}
"""Threads of modules that block on the real clock, and so cannot be tasks."""


@dataclass(eq=False, slots=True)
class Waiter:
    until: float
    ready: object
    task: greenlet | None


class ProcessClock(VirtualClock):
    """A clock whose tasks belong to processes. A killed process raises ``Killed`` in each of its tasks.

    The tasks are greenlets, because every island has several threads that poll, and real threads switch far more slowly.
    """

    def __init__(self):
        super().__init__(lambda: None)
        self._root = getcurrent()

    def new_process(self):
        """Move the calling task, and the tasks that it spawns from now on, to a new process."""
        getcurrent().process = SimpleNamespace(
            killed=False, frozen=False, is_replaced=False, main_task=getcurrent()
        )
        return getcurrent().process

    def spawn(self, task):
        def run():
            with suppress(Killed):
                self.sleep(0.0)
                task()

        child = greenlet(run, self._root)
        child.process = getattr(getcurrent(), "process", None)
        self._waiters.append(Waiter(self.now, bool, child))

    def sleep(self, seconds, ready=bool):
        task = getcurrent()
        process = task.process or ALIVE
        if not process.killed:
            self._waiters.append(Waiter(self.now + seconds, ready, task))
            self._root.switch()
        if process.killed:
            raise Killed

    def kill(self, process):
        process.killed = True
        for waiter in self._waiters:
            if waiter.task and waiter.task.process is process:
                waiter.until = self.now

    def freeze(self, process):
        """Stop a process as SIGSTOP does, and return the function that continues it."""
        process.frozen = True
        stopped = [waiter for waiter in self._waiters if waiter.task and waiter.task.process is process]
        before = [(waiter.until, waiter.ready) for waiter in stopped]
        for waiter in stopped:
            waiter.until, waiter.ready = math.inf, bool

        def thaw():
            process.frozen = False
            for waiter, (until, ready) in zip(stopped, before, strict=True):
                if not waiter.task.process.killed:
                    waiter.until, waiter.ready = max(until, self.now), ready

        return thaw

    def detach_main_task(self, process):
        """Move the task that has begun a process to a copy of that process, and return the copy."""
        process.main_task.process = SimpleNamespace(**vars(process))
        process.is_replaced = True
        return process.main_task.process

    def end_process(self):
        """Kill the calling task's process, and return it."""
        self.kill(getcurrent().process)
        return getcurrent().process

    def close(self):
        """End all tasks."""
        while self._waiters:
            if (task := self._waiters.pop().task) is not None:
                task.process = SimpleNamespace(killed=True)
                task.switch()

    def run(self, seconds, ready=bool):
        self._waiters.append(Waiter(self.now + seconds, ready, None))
        while (task := self._next().task) is not None:
            task.switch()

    def wait_for(self, ready, timeout=None):
        if not ready() and timeout != 0:
            self.sleep(math.inf if timeout is None else timeout, ready)
        return ready()

    def wait(self, futures, timeout):
        """Stand in for ``concurrent.futures.wait``."""
        return SimpleNamespace(done=self.wait_for(lambda: all(each.done() for each in futures), timeout))

    @contextmanager
    def installed(self, **classes):
        """Return a context in which the package has this clock's time and threads. ``classes`` replace some of those."""
        classes = {"Thread": Thread, "Event": Event, "Condition": Condition, "RLock": RLock} | classes
        bound = {name: partial(kind, self) for name, kind in classes.items()}
        simulated = bound.pop("Thread")

        def thread(name, **options):
            return (threading.Thread if name in REAL_THREADS else simulated)(name=name, **options)

        stand_in = SimpleNamespace(Lock=nullcontext, Thread=thread, **bound)
        with runtime.replaced(time=self, threading=stand_in, futures=self), runtime.watching_threads(_raise):
            yield


def _raise(failure):
    """End the task of a killed process quietly, and fail the simulation on any other error of a thread."""
    raise failure.error


class Thread:
    def __init__(self, clock, target, args=(), **_):
        self._clock, self._call, self._alive = clock, partial(target, *args), False

    def start(self):
        def run():
            try:
                self._call()
            finally:
                self._alive = False

        self._alive = True
        self._clock.spawn(run)

    def is_alive(self):
        return self._alive

    def join(self, timeout=None):
        self._clock.wait_for(lambda: not self._alive, timeout)


class Event:
    def __init__(self, clock):
        self._clock, self._flag = clock, False

    def set(self):
        self._flag = True

    def clear(self):
        self._flag = False

    def is_set(self):
        return self._flag

    def wait(self, timeout=None):
        return self._clock.wait_for(self.is_set, timeout)


class Condition(nullcontext):
    """Needs no lock, because only one task runs at a time."""

    def __init__(self, clock):
        super().__init__()
        self._clock, self._notified, self.wait_for = clock, 0, clock.wait_for

    def notify_all(self):
        self._notified += 1

    def wait(self, timeout=None):
        before = self._notified
        return self._clock.wait_for(lambda: self._notified != before, timeout)


class RLock:
    def __init__(self, clock):
        self._clock, self._owner, self._depth = clock, None, 0

    def __enter__(self):
        me = getcurrent()
        if self._depth and self._owner is not me:
            self._clock.wait_for(lambda: not self._depth)
        self._owner = me
        self._depth += 1

    def __exit__(self, *_):
        self._depth -= 1
