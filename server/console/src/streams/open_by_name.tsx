// Navigation for a user who may use a basin, stream or topic, but may not list them.

import { useIdentity } from "../api/identity";
import { navigate } from "../lib/router";
import { Button } from "../ui/button";
import { NotPermitted } from "../ui/feedback";
import { valuesOf } from "../ui/fields";

interface OpenProps {
  noun: "basin" | "stream" | "topic";
  /** The operation that the listing needs. */
  operation: string;
  linkTo: (name: string) => string;
}

export function OpenByName({ noun, operation, linkTo }: OpenProps) {
  const scope = useIdentity().token?.scope;
  const names = noun === "topic" ? null : scope?.[`${noun}s`];
  const onSubmit = (event: SubmitEvent) => {
    event.preventDefault();
    navigate(linkTo(valuesOf(event.currentTarget as HTMLFormElement)("name")));
  };
  const label = `Name of a ${noun}`;
  const initial = names && "exact" in names ? names.exact : "";
  const form = (
    <form class="row" onSubmit={onSubmit}>
      <input name="name" aria-label={label} placeholder={label} required defaultValue={initial} />
      <Button type="submit">Open</Button>
    </form>
  );
  return <NotPermitted operation={operation} action={form} />;
}
