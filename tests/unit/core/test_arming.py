"""A spare starts its fence agents shortly before it would miss the owner."""

from hamail.core.model import executor_messages as a
from simulator.trial.settings import Settings


def test_the_agents_are_armed_once_for_each_long_silence_of_the_owner():
    world = Settings(seed=1, detection_ms=3000).world()
    world.start_all()
    assert world.run_until(lambda: world.active_on("mail") == "n1", 60_000)
    local = world.machines["n2"].daemon.engine.local
    requests = []
    ask = local.ask_executor
    local.ask_executor = lambda request: requests.append(request) or ask(request)

    def steps():
        armings = (one for one in requests if isinstance(one, a.RunFence) or getattr(one, "fence_agents", ()))
        return [type(one) for one in armings]

    world.run_ms(20_000)
    world.power_off("n1")
    world.run_ms(1500)
    assert steps() == []
    assert world.run_until(lambda: world.active_on("mail") == "n2", 60_000)
    assert steps() == [a.PrepareStart, a.RunFence]
