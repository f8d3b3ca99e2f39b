// The names that the line list shows as columns, kept in the `columns` URL parameter.

/** Parses the parameter. A single comma means no columns. */
export const columnsOf = (parameter = "service_name"): string[] => parameter.split(",").filter(Boolean);

/** Returns the parameter with the column added or removed. */
export function toggledColumns(parameter: string | undefined, name: string): string {
  const names = columnsOf(parameter);
  return (names.includes(name) ? names.filter((other) => other !== name) : [...names, name]).join(",") || ",";
}
