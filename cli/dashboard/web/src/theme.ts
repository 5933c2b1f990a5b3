// The colour theme: the system's, until the user picks one.

import { Store } from "./store";

const system = matchMedia("(prefers-color-scheme: dark)");
const preferred = () => localStorage.getItem("theme") ?? (system.matches ? "dark" : "light");

export const theme = new Store("");

function apply() {
  document.documentElement.dataset.theme = preferred();
  theme.set(preferred());
}

export function toggleTheme() {
  const next = theme.value === "dark" ? "light" : "dark";
  if ((next === "dark") === system.matches) localStorage.removeItem("theme");
  else localStorage.setItem("theme", next);
  apply();
}

system.addEventListener("change", apply);
apply();
