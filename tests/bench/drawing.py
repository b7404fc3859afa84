"""Draws a chart for a test to inspect."""


def drawn(draw, *arguments):
    from matplotlib.figure import Figure  # imported late, or it would slow down every collection

    draw(figure := Figure(), *arguments)
    return figure
