"""Draws benchmark results as an SVG image with one panel of horizontal bars for each workload."""

import math
from collections.abc import Iterator
from html import escape
from typing import NamedTuple

COLUMNS = 2
# Sizes in pixels.
MARGIN = 16
LINE = 20
LABEL_WIDTH = 76
BAR_WIDTH = 260
PANEL_WIDTH = 420

COLORS = {"kosfs": "#0969da", "TCP": "#d0d7de", "Disk": "#d0d7de"}
PEER_COLOR = "#6e7781"


class Panel(NamedTuple):
    title: str
    # Each bar's label and positive value. The longest bar fills the panel.
    bars: dict[str, float]


def draw_panel(panel: Panel, decimals: int) -> Iterator[str]:
    yield f'<text font-weight="bold">{escape(panel.title)}</text>'
    for line, (label, value) in enumerate(panel.bars.items(), start=1):
        y, width = line * LINE, BAR_WIDTH * value / max(panel.bars.values())
        color = COLORS.get(label, PEER_COLOR)
        yield f'<text y="{y}">{escape(label)}</text>'
        yield f'<rect x="{LABEL_WIDTH}" y="{y - 12}" width="{width:.1f}" height="15" fill="{color}"/>'
        yield f'<text x="{LABEL_WIDTH + width + 6:.1f}" y="{y}">{value:,.{decimals}f}</text>'


def draw(caption: str, panels: list[Panel], decimals: int = 0) -> str:
    panel_height = (max(len(panel.bars) for panel in panels) + 2) * LINE
    width = COLUMNS * PANEL_WIDTH + 2 * MARGIN
    height = math.ceil(len(panels) / COLUMNS) * panel_height + LINE + 2 * MARGIN
    style = 'font-family="sans-serif" font-size="12" fill="#1f2328"'
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" viewBox="0 0 {width} {height}" role="img" {style}>',
        f"<title>{escape(caption)}</title>",
        # The background keeps the text readable on a dark page.
        f'<rect width="{width}" height="{height}" fill="white"/>',
    ]
    for number, panel in enumerate(panels):
        row, column = divmod(number, COLUMNS)
        x, y = MARGIN + column * PANEL_WIDTH, 2 * MARGIN + row * panel_height
        lines += [f'<g transform="translate({x} {y})">', *draw_panel(panel, decimals), "</g>"]
    lines += [f'<text x="{MARGIN}" y="{height - MARGIN}">{escape(caption)}</text>', "</svg>"]
    return "\n".join(lines) + "\n"
