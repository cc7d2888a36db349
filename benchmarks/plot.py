"""Draw benchmark reports as charts."""

from collections.abc import Collection, Sequence
from pathlib import Path

from harness import Report
from systems import load

BLUE, GRAY, DARK_GRAY = "#4a8fd6", "#98a4b1", "#444c56"


def chart(
    path: Path,
    reports: Sequence[Report],
    caption: str,
    peers: Collection[str] = (),
    *,
    log: bool = False,
) -> None:
    """Write a chart with one panel per report and one bar or dot per row.

    Args:
        path: The output file. Its suffix selects the image format.
        reports: The reports to draw. All panels use the same scale.
        caption: Text to print below the chart.
        peers: The names of the rows to draw in gray.
        log: Whether to use a logarithmic scale. The chart then has dots instead of bars, whose
            lengths would not be proportional to the rates.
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
        places, medians = range(len(rows)), [row.median for row in rows]
        colors = [GRAY if row.name in peers else BLUE for row in rows]
        if log:
            axes.scatter(medians, places, s=60, color=colors)
            axes.set(xscale="log", xlim=(min(rates) / 1.5, 1.5 * max(rates)))
            axes.grid(color="#e4e7eb")
        else:
            axes.barh(places, medians, color=colors)
            axes.set(xlim=(0, 1.05 * max(rates)))
            axes.locator_params(axis="x", nbins=4)
        lows, highs = [min(row.rates) for row in rows], [max(row.rates) for row in rows]
        axes.hlines(places, lows, highs, color=DARK_GRAY, linewidth=1)
        axes.set_yticks(places, [f"{r.name}: {r.note}" if r.note else r.name for r in rows])
        # The medians have their own column. Next to a line, they would appear to label its end.
        column = {"transform": axes.get_yaxis_transform(), "ha": "right", "va": "center"}
        axes.text(1.18, -1, "Median", fontweight="bold", **column)
        for place, median in enumerate(medians):
            rounded = float(f"{median:.3g}")
            axes.text(1.18, place, f"{rounded:,.0f}", **column)
        axes.xaxis.set_major_formatter("{x:,.0f}")
        axes.minorticks_off()
        axes.set(ylim=(len(rows) - 0.4, -0.6), axisbelow=True)
        axes.tick_params(left=False)
        axes.spines[["top", "right"]].set_visible(False)
        axes.set_title(report.title, loc="left", fontsize=10, fontweight="bold", pad=8)
    panels[-1].set_xlabel("Items per second" + (" (logarithmic scale)" if log else ""))
    legend = f"{'Dots' if log else 'Bars'} show the median and lines the range of the rounds."
    figure.supxlabel(f"{legend}\n{caption}", fontsize=8.5, color=DARK_GRAY)
    # A fixed salt and no date make the output reproducible.
    with matplotlib.rc_context({"svg.hashsalt": "mpqueue"}):
        figure.savefig(path, metadata={"Date": None})
