// Follows an old address of the manual to its new place. redirects.py defines MOVED above this line.
{
  const root = new URL(".", document.currentScript.src);
  // Some hosts serve a page without its suffix.
  const page = (location.pathname.slice(root.pathname.length) || "index").replace(/(\.html)?$/, ".html");
  const whole = MOVED[page];
  const target = MOVED[page + location.hash] ?? (whole && (whole.includes("#") ? whole : whole + location.hash));
  if (target) location.replace(new URL(target, root));
}
