"""The demo's measurements over time, and their plot."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from wgmap.clock import now
from wgmap_chaos.workloads.flow import FlowRecord

if TYPE_CHECKING:
    from matplotlib.axes import Axes


@dataclass(frozen=True, slots=True)
class FirstContact:
    """The first packet to a peer without a tunnel; ``reply_ms`` is None if it was lost."""

    at: float
    reply_ms: float | None


@dataclass
class Timeline:
    """All measurements. Times are seconds of ``wgmap.clock.now``."""

    start: float
    flow: FlowRecord
    contacts: list[FirstContact] = field(default_factory=list)
    events: list[tuple[float, str]] = field(default_factory=list)

    def mark(self, event: str) -> float:
        """Record an event at the current time for the plot, and return that time."""
        at = now()
        self.events.append((at, event))
        return at

    def draw(self, path: Path) -> None:
        """Write the plot of the timeline as a PNG file."""
        from matplotlib.figure import Figure  # noqa: PLC0415  # slow, and only needed to draw

        figure = Figure(figsize=(12, 5), layout="constrained")
        axes = figure.subplots()
        self._draw_flow(axes)
        self._draw_contacts(axes)
        self._draw_events(axes)
        axes.set_yscale("log")
        axes.set_xlabel("seconds since the lab was up")
        axes.set_ylabel("round trip, ms (log)")
        axes.set_title("Tunnels on demand: first contacts, a flow and faults")
        axes.grid(visible=True, which="both", alpha=0.2)
        figure.legend(loc="outside lower center", ncols=3, fontsize=9)
        path.parent.mkdir(parents=True, exist_ok=True)
        figure.savefig(path, dpi=110)

    def _draw_flow(self, axes: "Axes") -> None:
        flow = self.flow
        round_trips = flow.round_trips
        times = [flow.sent[number] - self.start for number in round_trips]
        values_ms = [seconds * 1e3 for seconds in round_trips.values()]
        label = (
            f"flow a1-a2: {len(flow.sent)} packets, {len(flow.lost)} lost,"
            f" longest gap {flow.longest_gap_s * 1e3:.0f} ms"
        )
        axes.plot(times, values_ms, ".", markersize=2, label=label)
        if lost := [flow.sent[number] - self.start for number in flow.lost]:
            bottom = axes.get_xaxis_transform()
            axes.plot(lost, [0.03] * len(lost), "r|", transform=bottom, label="lost packet")

    def _draw_contacts(self, axes: "Axes") -> None:
        times = [contact.at - self.start for contact in self.contacts if contact.reply_ms]
        values_ms = [contact.reply_ms for contact in self.contacts if contact.reply_ms]
        axes.plot(times, values_ms, "k^", markersize=7, label="first packet, without a tunnel")

    def _draw_events(self, axes: "Axes") -> None:
        for at, event in self.events:
            axes.axvline(at - self.start, color="tab:red", linewidth=1, alpha=0.6)
            axes.text(
                at - self.start,
                0.98,
                event,
                transform=axes.get_xaxis_transform(),
                rotation=90,
                ha="right",
                va="top",
                fontsize=8,
                color="tab:red",
            )
