"""Draw benchmark reports as bar charts."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from pathlib import Path

from harness import Report
from systems import load

BLUE, GRAY, DARK_GRAY = "#4a8fd6", "#b9c4d0", "#444c56"


def bar_chart(
    path: Path,
    reports: Sequence[Report],
    caption: str,
    peers: Collection[str] = (),
    *,
    log: bool = False,
) -> None:
    """Write a chart with one panel per report and one bar per row.

    Args:
        path: The output file. Its suffix selects the image format.
        reports: The reports to draw. All panels use the same scale.
        caption: Text to print below the chart.
        peers: The names of the rows to draw in gray.
        log: Whether to use a logarithmic scale.
    """
    # Imported here so that the forked benchmark processes do not inherit matplotlib.
    matplotlib, figures = load("matplotlib"), load("matplotlib.figure")

    rates = [rate for report in reports for row in report.rows for rate in row.rates]
    height = 1.2 + sum(0.6 + 0.25 * len(report.rows) for report in reports)
    # The opaque background keeps the text legible on dark pages.
    figure = figures.Figure(figsize=(9, height), layout="constrained", facecolor="white")
    figure.get_layout_engine().set(w_pad=0.15, h_pad=0.08)
    panels = figure.subplots(len(reports), sharex=True, squeeze=False)[:, 0]
    for axes, report in zip(panels, reports, strict=True):
        rows = report.rows
        bars = axes.barh(
            [f"{row.name}: {row.note}" if row.note else row.name for row in rows],
            [row.median for row in rows],
            xerr=[
                [row.median - min(row.rates) for row in rows],
                [max(row.rates) - row.median for row in rows],
            ],
            color=[GRAY if row.name in peers else BLUE for row in rows],
            error_kw={"ecolor": DARK_GRAY, "elinewidth": 1},
        )
        rounded = [float(f"{row.median:.3g}") for row in rows]
        axes.bar_label(bars, [f"{rate:,.0f}" for rate in rounded], padding=5)
        if log:
            axes.set(
                xscale="log", xlim=(10 ** math.floor(math.log10(min(rates) / 2)), 8 * max(rates))
            )
        else:
            axes.set(xlim=(0, 1.2 * max(rates)))
        axes.xaxis.set_major_formatter("{x:,.0f}")
        axes.minorticks_off()
        axes.invert_yaxis()
        axes.tick_params(left=False)
        axes.spines[["top", "right"]].set_visible(False)
        axes.set_title(report.title, loc="left", fontsize=10, fontweight="bold", pad=8)
    panels[-1].set_xlabel("Items per second" + (" (logarithmic scale)" if log else ""))
    legend = "Bars show the median and lines the range of the rounds."
    figure.supxlabel(f"{legend}\n{caption}", fontsize=8.5, color=DARK_GRAY)
    # A fixed salt and no date make the output reproducible.
    with matplotlib.rc_context({"svg.hashsalt": "mpqueue"}):
        figure.savefig(path, metadata={"Date": None})
