// Components that re-render only when their props change.

import { Component, type ComponentChildren, type ComponentClass } from "preact";

export const sameFields = <P extends object>(one: P, other: P): boolean =>
  (Object.keys(one) as (keyof P)[]).every((key) => one[key] === other[key]);

/** Compares as JSON, which ignores functions. */
export const sameData = <P,>(one: P, other: P): boolean => JSON.stringify(one) === JSON.stringify(other);

export function pure<P extends object>(
  render: (props: P) => ComponentChildren,
  same: (one: P, other: P) => boolean,
): ComponentClass<P> {
  return class extends Component<P> {
    override shouldComponentUpdate = (next: P) => !same(this.props, next);
    override render = () => render(this.props);
  };
}
