// Texts whose contrast with what is behind them is below 4.5 (WCAG AA), for the page that it is evaluated on.
() => {
    const canvas = document.createElement("canvas").getContext("2d", { willReadFrequently: true });
    const rgba = (text) => { canvas.clearRect(0, 0, 1, 1); canvas.fillStyle = text; canvas.fillRect(0, 0, 1, 1);
        const [r, g, b, a] = canvas.getImageData(0, 0, 1, 1).data; return [r, g, b, a / 255]; };
    const light = ([r, g, b]) => { const [x, y, z] = [r, g, b].map((c) => (c /= 255) <= 0.03928 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4);
        return 0.2126 * x + 0.7152 * y + 0.0722 * z; };
    const below = (one) => { const layers = []; for (; one; one = one.parentElement) {
            const layer = rgba(getComputedStyle(one).backgroundColor); if (layer[3]) layers.push(layer); if (layer[3] > 0.99) break; }
        return layers.reverse().reduce((under, [r, g, b, a]) => under.map((c, i) => c * (1 - a) + [r, g, b][i] * a), [255, 255, 255]); };
    const poor = [];
    const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
    for (let node; (node = walker.nextNode());) {
        const one = node.parentElement;
        if (!node.data.trim() || !one.checkVisibility() || one.closest(".hidden, script, style, [disabled]")) continue;
        const [a, b] = [light(rgba(getComputedStyle(one).color)), light(below(one))].sort((x, y) => y - x);
        if ((a + 0.05) / (b + 0.05) < 4.5) poor.push(`${node.data.trim().slice(0, 30)}: ${((a + 0.05) / (b + 0.05)).toFixed(2)}`);
    }
    return poor;
}
