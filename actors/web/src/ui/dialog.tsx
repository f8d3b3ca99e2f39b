// Dialogs and menus, one at a time. The browser keeps the focus inside, closes on Escape and gives the focus back.

import type { ComponentChildren, FunctionComponent } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { messageOf } from "../api";
import { Store, useStore } from "../store";
import { notify, Trouble } from "./notice";

interface Shown {
  title: string;
  Body: FunctionComponent;
  /** A menu opens at this place. */
  anchor?: DOMRect;
}

const shown = new Store<Shown | null>(null);
const close = () => shown.set(null);

export const show = (title: string, Body: FunctionComponent): void => shown.set({ title, Body });

/** Opens links and buttons below the element of an event. */
export function menu(event: Event, title: string, items: ComponentChildren): void {
  shown.set({ title, Body: () => <>{items}</>, anchor: (event.currentTarget as Element).getBoundingClientRect() });
}

function moveInMenu({ key, target }: KeyboardEvent): void {
  const { nextElementSibling, previousElementSibling } = target as Element;
  (({ ArrowDown: nextElementSibling, ArrowUp: previousElementSibling })[key] as HTMLElement | null)?.focus();
}

export function Dialogs() {
  const now = useStore(shown);
  const element = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const dialog = element.current;
    if (!dialog || !now) return undefined;
    dialog.showModal();
    const within = (at: number, room: number) => `${Math.max(Math.min(at, room - 4), 0)}px`;
    dialog.style.left = now.anchor ? within(now.anchor.left, innerWidth - dialog.offsetWidth) : "";
    dialog.style.top = now.anchor ? within(now.anchor.bottom, innerHeight - dialog.offsetHeight) : "";
    return () => dialog.close();
  }, [now]);
  const clicked = (event: Event) => (now?.anchor || event.target === element.current) && close();
  return (
    <dialog
      ref={element}
      class={now?.anchor && "menu"}
      aria-label={now?.title}
      onCancel={close}
      onClick={clicked}
      onKeyDown={now?.anchor && moveInMenu}
    >
      {now && (
        <div>
          {!now.anchor && <h2>{now.title}</h2>}
          <now.Body />
        </div>
      )}
    </dialog>
  );
}

interface ConfirmProps {
  verb: string;
  /** Does it and says what was done. Absent where there is nothing to do. */
  act?: () => Promise<string>;
}

/** The buttons of a question. Cancel has the focus, so Enter twice changes nothing. */
export function Confirm({ verb, act }: ConfirmProps) {
  const [state, setState] = useState<{ busy?: boolean; trouble?: string }>({});
  const carryOut = async () => {
    const asked = shown.value;
    setState({ busy: true });
    try {
      notify((await act?.()) ?? "");
      if (shown.value === asked) close();
    } catch (error) {
      if (shown.value === asked) setState({ trouble: messageOf(error) });
      else notify(messageOf(error));
    }
  };
  return (
    <>
      <Trouble why={state.trouble} />
      <div class="buttons">
        <button autofocus onClick={close}>
          {state.busy ? "Close" : "Cancel"}
        </button>
        <button class="danger" disabled={!act || state.busy} onClick={carryOut}>
          {verb}
        </button>
      </div>
    </>
  );
}
