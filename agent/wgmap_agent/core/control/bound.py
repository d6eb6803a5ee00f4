"""The maximum age of cached access rights: they expire unless a quorum confirms them (ADR 38).

A ``Bound`` has one time, at which the oldest of its rights was last confirmed. Only an
authoritative answer moves that time. It is saved, so rights that a run takes over from the kernel,
the cache or a server without a quorum inherit it, and no restart makes them younger.

The agent has one bound for peers, and one for a gateway's devices, which other messages confirm.
Without ``Settings.enforces_max_age`` nothing expires here, and nothing is saved.
"""

from wgmap_agent.core.context import Context
from wgmap_agent.core.schedule import NEVER
from wgmap_agent.core.types import Age, Saved

MAX_AGE_S = 1e9  # stands for an unknown age: it exceeds every bound, and JSON can hold it
SAVE_STEP_S = 30.0  # A later confirmation is saved once it has gained this much.
SAVE_INTERVAL_S = 300.0  # Otherwise the age is saved this often, because a reboot resets uptime.
PROBLEM_S = 60.0  # The problem outlasts the last check by this time, as a gateway may be removed.
EXPIRED = "the rights of {} have expired: no quorum has confirmed them within cache.max_age_hours"
EXPIRED_FIX = "restore the quorum, or the path to it (wgmap-agent doctor); they then return"


class Bound:
    """The time since a quorum confirmed the access rights of peers, or of devices.

    It is the only writer of its entry in ``Saved.ages``.
    """

    def __init__(self, context: Context, saved: Saved, subject: str) -> None:
        """Set up the age limit for the access rights of peers or devices, as ``subject`` says."""
        self._context = context
        self._saved = saved
        self._subject = subject
        self._problem = EXPIRED.format(subject)
        settings = context.settings
        self.is_enforced = settings.enforces_max_age
        self.max_age_s = settings.unconfirmed_s if self.is_enforced else NEVER
        self.confirmed_at = 0.0  # No right is older. It is negative if that was before the boot.
        self._saved_confirmed_at = 0.0
        self._saved_at = 0.0
        self._reported_until = -NEVER

    def start(self, now: float) -> None:
        """Restore the age of the access rights from the state that the previous run saved."""
        self._context.problems.remove(self._problem)  # Problems outlive a reload.
        if not self.is_enforced:
            self._saved.ages = {}
            return
        if age := self._saved.ages.get(self._subject):
            age_s = age.age_s + _elapsed_s(age, self._context.epoch + now, now)
        else:
            # A host that has registered before has just been given its bound, which must not cut
            # its tunnels. Any other may have lost its state, so the age of its tunnels is unknown.
            age_s = 0.0 if self._saved.nonce else NEVER
        self.confirmed_at = now - min(age_s, MAX_AGE_S)
        self._save(now)

    def confirm(self, at: float) -> None:
        """Record that a quorum has confirmed all access rights at this time, or later."""
        self.confirmed_at = max(self.confirmed_at, at)

    def has_expired(self, now: float) -> bool:
        """Return whether cached access rights exceed the maximum age, and must be refused."""
        return now >= self.confirmed_at + self.max_age_s

    def is_reported(self, now: float) -> bool:
        """Return whether ``wgmap-agent status`` reports that the access rights have expired."""
        return now < self._reported_until

    def save_and_report(self, now: float) -> None:
        """Save the rights' age if due, and report or clear their expiry. Call every few seconds."""
        if not self.is_enforced:
            return
        has_advanced = self.confirmed_at >= self._saved_confirmed_at + SAVE_STEP_S
        if has_advanced or now >= self._saved_at + SAVE_INTERVAL_S:
            self._save(now)
        if self.has_expired(now):
            self._reported_until = now + PROBLEM_S
            self._context.problems.add(now, self._problem, self._problem, EXPIRED_FIX, PROBLEM_S)
        else:
            self._reported_until = -NEVER
            self._context.problems.remove(self._problem)

    def _save(self, now: float) -> None:
        self._saved_confirmed_at = self.confirmed_at
        self._saved_at = now
        age = Age(now - self.confirmed_at, self._context.epoch + now, now)
        self._saved.ages = {**self._saved.ages, self._subject: age}


def _elapsed_s(age: Age, wall_time: float, uptime_s: float) -> float:
    """Return the seconds since an age was saved: the larger of wall time and uptime, or NEVER.

    The time of day can be set back, and uptime omits the time before a reboot.
    """
    elapsed_s = max(wall_time - age.wall_time, uptime_s - age.uptime_s)
    return elapsed_s if elapsed_s >= 0 else NEVER
