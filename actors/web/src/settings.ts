// User preferences, kept in localStorage.

import { Store } from "./store";

function remembered<T extends string>(name: string, fallback: T, other: T): Store<T> {
  const store = new Store(localStorage.getItem(`millpond.${name}`) === other ? other : fallback);
  store.listen(() => localStorage.setItem(`millpond.${name}`, store.value));
  return store;
}

export const zone = remembered("zone", "local", "utc");
export const order = remembered("order", "newest", "oldest");
export const wrap = remembered("wrap", "on", "off");
export const theme = matchMedia("(prefers-color-scheme: dark)").matches
  ? remembered("theme", "dark", "light")
  : remembered("theme", "light", "dark");

const applyTheme = () => (document.documentElement.dataset.theme = theme.value);
theme.listen(applyTheme);
applyTheme();
