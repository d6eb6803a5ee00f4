"""Shell commands that probe connectivity; exit code 0 means that traffic gets through."""

from rollout.fleet import Fleet


def ping(target: str) -> str:
    return f"ping -nc1 -W2 {target}"


def connect(target: str) -> str:
    return f"timeout 5 bash -c ': < /dev/tcp/{target}/22'"


def wait_for(fleet: Fleet, machine: str, probe: str) -> None:
    fleet.until(lambda: fleet.on(machine, f"{probe} && echo passed"), f"{machine}# {probe}")
