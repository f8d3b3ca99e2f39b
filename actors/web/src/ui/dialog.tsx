// Modal dialogs and menus, one at a time. The browser traps focus, closes on Escape and restores focus.

import type { ComponentChildren, FunctionComponent } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { messageOf } from "../api";
import { Store, useStore } from "../store";
import { notify, ErrorMessage } from "./notice";

interface DialogState {
  title: string;
  Body: FunctionComponent;
  /** For a menu or popover, the element to open below. */
  anchor?: DOMRect;
  isMenu?: boolean;
}

const current = new Store<DialogState | null>(null);
export const close = () => current.set(null);

export const show = (title: string, Body: FunctionComponent): void => current.set({ title, Body });

const anchorOf = (event: Event) => (event.currentTarget as Element).getBoundingClientRect();

/** Opens a menu of links and buttons below the event's element. */
export function menu(event: Event, title: string, items: ComponentChildren): void {
  current.set({ title, Body: () => <>{items}</>, anchor: anchorOf(event), isMenu: true });
}

/** Opens a dialog below the event's element. Unlike a menu, it stays open when it is clicked. */
export const popover = (event: Event, title: string, Body: FunctionComponent): void =>
  current.set({ title, Body, anchor: anchorOf(event) });

function moveInMenu({ key, target }: KeyboardEvent): void {
  const { nextElementSibling, previousElementSibling } = target as Element;
  (({ ArrowDown: nextElementSibling, ArrowUp: previousElementSibling })[key] as HTMLElement | null)?.focus();
}

export function Dialogs() {
  const open = useStore(current);
  const element = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const dialog = element.current;
    if (!dialog || !open) return undefined;
    dialog.showModal();
    const within = (at: number, limit: number) => `${Math.max(Math.min(at, limit - 4), 0)}px`;
    dialog.style.left = open.anchor ? within(open.anchor.left, innerWidth - dialog.offsetWidth) : "";
    dialog.style.top = open.anchor ? within(open.anchor.bottom, innerHeight - dialog.offsetHeight) : "";
    return () => dialog.close();
  }, [open]);
  const clicked = (event: Event) => (open?.isMenu || event.target === element.current) && close();
  return (
    <dialog
      ref={element}
      class={open?.anchor && (open.isMenu ? "menu" : "popover")}
      aria-label={open?.title}
      onCancel={close}
      onClick={clicked}
      onKeyDown={open?.isMenu ? moveInMenu : undefined}
    >
      {open && (
        <div>
          {!open.anchor && <h2>{open.title}</h2>}
          <open.Body />
        </div>
      )}
    </dialog>
  );
}

interface ConfirmProps {
  verb: string;
  /** Performs the action and returns a success message. Undefined if the action is unavailable. */
  act?: () => Promise<string>;
}

/** The buttons of a confirmation dialog. Cancel has the focus, so pressing Enter twice changes nothing. */
export function Confirm({ verb, act }: ConfirmProps) {
  const [state, setState] = useState<{ busy?: boolean; errorText?: string }>({});
  const perform = async () => {
    const dialog = current.value;
    setState({ busy: true });
    try {
      notify((await act?.()) ?? "");
      if (current.value === dialog) close();
    } catch (error) {
      if (current.value === dialog) setState({ errorText: messageOf(error) });
      else notify(messageOf(error));
    }
  };
  return (
    <>
      <ErrorMessage why={state.errorText} />
      <div class="buttons">
        <button autofocus onClick={close}>
          {state.busy ? "Close" : "Cancel"}
        </button>
        <button class="danger" disabled={!act || state.busy} onClick={perform}>
          {verb}
        </button>
      </div>
    </>
  );
}
