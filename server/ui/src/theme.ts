import { Store } from "./store";

/** "system", "light" or "dark". */
export const theme = new Store("");
theme.listeners.add(() => {
  document.documentElement.dataset.theme = theme.value;
  localStorage.setItem("theme", theme.value);
});
theme.set(localStorage.getItem("theme") ?? "system");

const preference = matchMedia("(prefers-color-scheme: dark)");
/** Whether the operating system asks for the dark theme. */
export const prefersDark = new Store(preference.matches);
preference.addEventListener("change", () => prefersDark.set(preference.matches));
