// Buttons.

import { Check, Copy, type LucideIcon } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useEffect, useState } from "preact/hooks";
import { usePermissions, type Target } from "../api/identity";
import { copyText } from "../lib/browser";
import { toast } from "./toast";

export interface ButtonProps {
  icon?: LucideIcon;
  /** The accessible name and tooltip of a button without text. */
  label?: string;
  title?: string;
  kind?: "primary" | "danger" | "quiet";
  type?: "button" | "submit";
  disabled?: boolean;
  onClick?: () => void;
  children?: ComponentChildren;
}

export function Button({ icon: Icon, label, title, kind, type = "button", children, ...rest }: ButtonProps) {
  const classes = `button ${kind ?? ""} ${children ? "" : "icon-only"}`;
  return (
    <button type={type} class={classes} aria-label={label} title={title ?? label} {...rest}>
      {Icon && <Icon size={15} />}
      {children}
    </button>
  );
}

interface ActionProps extends ButtonProps {
  /** The token operation that the action needs. */
  operation: string;
  target?: Target;
  dialog: (close: () => void) => ComponentChildren;
}

/** A button that opens a dialog. It is disabled if the user may not perform the action. */
export function Action({ operation, target, dialog, ...button }: ActionProps) {
  const [isOpen, setOpen] = useState(false);
  const isPermitted = usePermissions()(operation, target);
  const denial = !isPermitted && { disabled: true, title: `You lack the permission ${operation} here` };
  return (
    <>
      <Button {...button} {...denial} onClick={() => setOpen(true)} />
      {isOpen && dialog(() => setOpen(false))}
    </>
  );
}

/** Copies the result of `text`, unless that is undefined. */
export function CopyButton({ text, icon = Copy, ...button }: ButtonProps & { text: () => string | undefined }) {
  const [isCopied, setCopied] = useState(false);
  useEffect(() => {
    if (!isCopied) return;
    const timer = setTimeout(() => setCopied(false), 1500);
    return () => clearTimeout(timer);
  }, [isCopied]);
  const copy = () => {
    const value = text();
    if (value === undefined) return;
    copyText(value).then(
      () => setCopied(true),
      (error: Error) => toast(error.message),
    );
  };
  return <Button {...button} icon={isCopied ? Check : icon} onClick={copy} />;
}

interface SegmentsProps<T> {
  label: string;
  options: [value: T, label: string][];
  value: T;
  onChange: (value: T) => void;
}

/** A row of buttons of which one is selected. */
export function Segments<T>({ label, options, value, onChange }: SegmentsProps<T>) {
  return (
    <div class="segments" role="group" aria-label={label}>
      {options.map(([option, text]) => (
        <button type="button" aria-pressed={option === value} onClick={() => onChange(option)}>
          {text}
        </button>
      ))}
    </div>
  );
}
