// Keyboard handling: view-wide shortcuts and arrow navigation in grids.

import { useLayoutEffect } from "preact/hooks";

/** Registers shortcuts. They are ignored inside form fields and dialogs. */
export function useKeys(keys: Record<string, (() => void) | undefined>): void {
  useLayoutEffect(() => {
    const pressed = (event: KeyboardEvent) => {
      // AltGr, which many keyboards need for brackets, is reported as Ctrl+Alt.
      const isShortcut = event.metaKey || (event.ctrlKey && !event.altKey) || (event.altKey && /^\w+$/.test(event.key));
      const owners = `input, textarea, select, dialog${event.key === " " ? ", button, summary" : ""}`;
      const act = keys[event.key];
      if (!act || isShortcut || event.defaultPrevented || (event.target as Element).closest(owners)) return;
      event.preventDefault();
      act();
    };
    addEventListener("keydown", pressed);
    return () => removeEventListener("keydown", pressed);
  });
}

/** Returns true if the click only finished a text selection. */
export const endsTextSelection = (event: MouseEvent): boolean =>
  event.detail > 0 && !getSelection()?.isCollapsed && !!getSelection()?.containsNode(event.target as Node, true);

/** Moves the focus between the cells of a grid. Enter clicks the cell. */
export function moveInGrid(event: KeyboardEvent): void {
  if (event.altKey || event.defaultPrevented) return;
  const cell = event.target as HTMLElement;
  const rows = [...(event.currentTarget as Element).querySelectorAll("[role=row]:not(.head)")];
  const row = rows.indexOf(cell.parentElement as Element);
  const column = row < 0 ? 0 : [...(rows[row]?.children ?? [])].indexOf(cell);
  const moves: Record<string, [number, number]> = {
    ArrowDown: [row + 1, column],
    ArrowUp: [row - 1, column],
    ArrowRight: [row, column + 1],
    ArrowLeft: [row, column - 1],
    Home: [0, column],
    End: [rows.length - 1, column],
  };
  const move = moves[event.key];
  if (move) (rows[move[0]]?.children[move[1]] as HTMLElement | undefined)?.focus();
  else if (event.key === "Enter") cell.click();
  else return;
  event.preventDefault();
}
