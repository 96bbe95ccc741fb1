// @ts-check
// Applies the saved theme. This is a classic script, not a module, so that it runs before the first paint.
'use strict';

try {
  const saved = JSON.parse(localStorage.getItem('raftsql.theme') ?? 'null');
  if (saved === 'light' || saved === 'dark') document.documentElement.dataset.theme = saved;
} catch {
  // Storage is unavailable, so use the system theme.
}
