// Modal dialogs, and forms that send one request.

import { Terminal, Trash2, X } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { send, toCurl, type ApiRequest } from "../api/http";
import type { Target } from "../api/identity";
import { printable } from "../lib/format";
import { Action, Button, CopyButton } from "./button";
import { ErrorNotice, Notice } from "./feedback";
import { TextField, valuesOf, type FormValues } from "./fields";
import { Card } from "./layout";
import { toast } from "./toast";

interface DialogProps {
  title: string;
  close: () => void;
  children: ComponentChildren;
}

/** A modal dialog. The browser confines the focus to it, closes it on Escape, and then restores the focus. */
export function Dialog({ title, close, children }: DialogProps) {
  const ref = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const dialog = ref.current!;
    dialog.showModal();
    dialog.querySelector<HTMLElement>("input, textarea, select")?.focus();
    return () => dialog.close();
  }, []);
  return (
    <dialog ref={ref} aria-label={title} onClose={close}>
      <header>
        <h2>{title}</h2>
        <Button kind="quiet" icon={X} label="Close" onClick={close} />
      </header>
      {children}
    </dialog>
  );
}

export interface RequestFormProps<T> {
  submit: string;
  isDestructive?: boolean;
  /** Builds the request, or throws an error that explains which value is invalid. */
  request: (values: FormValues) => ApiRequest;
  /** Runs before the request is sent, and prevents that by throwing an error. */
  check?: (values: FormValues) => Promise<void>;
  /** If `losses` describes data that the request deletes, the user must first type `name`. */
  confirmation?: { name: string; losses: (values: FormValues) => string[] };
  /** Returns a clearer message for an error, if there is one. */
  explain?: (error: unknown) => string | undefined;
  onDone: (response: T, values: FormValues) => void;
  cancel?: () => void;
  children: ComponentChildren;
}

/** A form that sends its request, or copies it as a curl command. */
export function RequestForm<T>(props: RequestFormProps<T>) {
  const { submit, isDestructive, request, check, confirmation, explain, onDone, cancel, children } = props;
  const form = useRef<HTMLFormElement>(null);
  const [error, setError] = useState<Error>();
  const [isSending, setSending] = useState(false);
  const [unconfirmed, setUnconfirmed] = useState<Unconfirmed<T>>();
  const onSubmit = async (event: Event) => {
    event.preventDefault();
    const values = valuesOf(form.current!);
    setSending(true);
    setError(undefined);
    try {
      await check?.(values);
      const change = { request: request(values), losses: confirmation?.losses(values) ?? [] };
      if (change.losses.length > 0) setUnconfirmed({ ...change, onDone: (response) => onDone(response, values) });
      // The user may have cancelled during the check.
      else if (form.current) onDone(await send<T>(change.request), values);
    } catch (error) {
      const explanation = explain?.(error);
      setError(explanation ? new Error(explanation) : (error as Error));
    }
    setSending(false);
  };
  const curl = () => {
    try {
      return form.current!.reportValidity() ? toCurl(request(valuesOf(form.current!))) : undefined;
    } catch (error) {
      setError(error as Error);
    }
  };
  return (
    <>
      <form ref={form} onSubmit={onSubmit}>
        <div class="stack padded">{children}</div>
        <ErrorNotice error={error} />
        <footer>
          <CopyButton kind="quiet" icon={Terminal} text={curl}>
            Copy as curl
          </CopyButton>
          <span class="grow" />
          {cancel && <Button onClick={cancel}>Cancel</Button>}
          <Button type="submit" kind={isDestructive ? "danger" : "primary"} disabled={isSending}>
            {submit}
          </Button>
        </footer>
      </form>
      {unconfirmed && (
        <ConfirmDialog {...unconfirmed} name={confirmation!.name} close={() => setUnconfirmed(undefined)} />
      )}
    </>
  );
}

/** A dialog with a form. It closes when the request succeeds. */
export function RequestDialog<T>({ title, close, onDone, ...form }: DialogProps & RequestFormProps<T>) {
  const finish = (response: T, values: FormValues) => {
    close();
    onDone(response, values);
  };
  return (
    <Dialog title={title} close={close}>
      <RequestForm {...form} cancel={close} onDone={finish} />
    </Dialog>
  );
}

/** A request that deletes data, and the description of that data. */
interface Unconfirmed<T> {
  request: ApiRequest;
  losses: string[];
  onDone: (response: T) => void;
}

function ConfirmDialog<T>({ name, request, losses, ...dialog }: Unconfirmed<T> & { name: string; close: () => void }) {
  return (
    <RequestDialog
      title="This change deletes data"
      submit="Confirm"
      isDestructive
      request={ifNamed(name, request)}
      {...dialog}
    >
      {losses.map((loss) => (
        <Notice tone="warning">{loss}</Notice>
      ))}
      <p>
        This affects <strong>{printable(name)}</strong>. Deleted records do not return if you undo the change.
      </p>
      <NameField name={name} />
    </RequestDialog>
  );
}

interface DeleteProps {
  noun: string;
  name: string;
  request: ApiRequest;
  close: () => void;
  onDone: () => void;
  /** The consequences. */
  children: ComponentChildren;
}

/** Deletes a resource after the user has typed its name. */
export function DeleteDialog({ noun, name, request, close, onDone, children }: DeleteProps) {
  const finish = () => {
    toast(`Deleted the ${noun} ${printable(name)}`);
    onDone();
  };
  const title = `Delete ${noun}`;
  const confirmed = ifNamed(name, { ...request, method: "DELETE" });
  return (
    <RequestDialog title={title} submit={title} isDestructive request={confirmed} close={close} onDone={finish}>
      <p>{children} This cannot be undone.</p>
      <NameField name={name} />
    </RequestDialog>
  );
}

/** The last card of a settings tab. */
export function DeleteCard(props: Omit<DeleteProps, "close"> & { operation: string; target: Target }) {
  const { operation, target, ...deletion } = props;
  const dialog = (close: () => void) => <DeleteDialog {...deletion} close={close} />;
  return (
    <Card title={`Delete this ${deletion.noun}`}>
      <div class="row padded">
        <p class="muted grow">{deletion.children}</p>
        <Action kind="danger" icon={Trash2} {...{ operation, target, dialog }}>
          Delete {deletion.noun}
        </Action>
      </div>
    </Card>
  );
}

export function NameField({ name }: { name: string }) {
  const hint = <code class="exact">{printable(name)}</code>;
  return <TextField label="Type its name to confirm" name="confirmation" hint={hint} />;
}

/** Returns a builder that gives `request` only if the `NameField` contains `name`. */
export function ifNamed(name: string, request: ApiRequest) {
  return (values: FormValues): ApiRequest => {
    if (values("confirmation").trim() !== printable(name).trim()) throw new Error("The name does not match.");
    return request;
  };
}
