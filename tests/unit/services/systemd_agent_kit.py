"""A stand-in for systemd, which the tests of the agents share."""

from hamail.system.systemd import bus


class Systemd:
    """Reports the states from a list (the last one stays), and notes every order."""

    def __init__(self, *states: str, load_state: str = "loaded", result: str = "success", main_pid: int = 0) -> None:
        self.states = list(states)
        self.load_state = load_state
        self.result = result
        self.main_pid = main_pid
        self.orders: list[str] = []
        self.after: dict[str, list[str]] = {}

    def take_over(self, monkeypatch) -> None:
        for name in ("unit_properties", "run_job", "reset_failed"):
            monkeypatch.setattr(bus, name, getattr(self, name))

    def active_state(self) -> str:
        return self.states.pop(0) if len(self.states) > 1 else self.states[0]

    def unit_properties(self, _unit, names, _seconds) -> dict:
        shown = {
            "LoadState": self.load_state,
            "SubState": "x",
            "MainPID": self.main_pid,
            "Result": self.result,
            "UnitFileState": "disabled",
            "Job": (0, "/"),
        }
        return shown | ({"ActiveState": self.active_state()} if "ActiveState" in names else {})

    def run_job(self, verb, unit, _seconds, **_how) -> None:
        self.orders.append(f"{verb} {unit}")
        self.states = self.after.get(verb, self.states)

    def reset_failed(self, unit, seconds) -> None:
        self.run_job("reset-failed", unit, seconds)
