// The dialog that revokes an access token, after showing the tokens that it has issued.

import { send } from "../api/http";
import { useIdentity, type TokenInfo } from "../api/identity";
import { formatCount, printable } from "../lib/format";
import { useLoad } from "../lib/load";
import { ifNamed, NameField, RequestDialog } from "../ui/dialog";
import { Notice } from "../ui/feedback";
import { Checkbox, type FormValues } from "../ui/fields";
import { toast } from "../ui/toast";

/** The number of IDs in one notice. */
const NAMED_MAX = 50;
/** Revoking this token never revokes another. */
const ROOT_ID = "root";

export function RevokeDialog({ id, close, onDone }: { id: string; close: () => void; onDone: () => void }) {
  const ownId = useIdentity().token?.id;
  const { data: tokens, error } = useLoad(id !== ROOT_ID && listAllTokens, [id]);
  const idsOf = (matches: (token: TokenInfo) => boolean | undefined) =>
    (tokens ?? []).filter((token) => token.id !== id && matches(token)).map((token) => token.id);
  const issued = idsOf((token) => token.issuers?.includes(id));
  const keptEarlier = idsOf((token) => token.revoked_issuers?.includes(id) && !token.issuers?.includes(id));
  // Only a token without a known issuer can have issued others that have none.
  const isOld = tokens?.some((token) => token.id === id && token.issuer_unknown);
  const old = idsOf((token) => isOld && token.issuer_unknown && token.id !== ROOT_ID);

  const request = (values: FormValues) => {
    const query = { keep_issued: values("keep_issued") };
    return ifNamed(id, { method: "DELETE", path: ["access-tokens", id], query })(values);
  };
  const finish = () => {
    toast(`Revoked the token ${printable(id)}`);
    onDone();
  };
  return (
    <RequestDialog title="Revoke token" submit="Revoke token" isDestructive {...{ request, close }} onDone={finish}>
      <p>
        Every client that uses this token{id !== ROOT_ID && ", or a token that it has issued,"} loses access at once
        {id === ownId && ", including this console"}. Stored grants remain. This cannot be undone.
      </p>
      {id !== ROOT_ID && !tokens && (
        <Notice tone="info">
          {error ? `The issued tokens are unknown. ${error.message}` : "Looking for issued tokens…"}
        </Notice>
      )}
      <Tokens ids={issued} text="Also revoked, as issued by this token or by its tokens" />
      <Tokens ids={keptEarlier} text="Not revoked, as kept from an earlier token with this ID" />
      <Tokens ids={old} text="Not revoked, as issued before feature level 5 with no known issuer" />
      {id !== ROOT_ID && (
        <Checkbox name="keep_issued" value="true">
          Keep the issued tokens, for a rotation
        </Checkbox>
      )}
      <NameField name={id} />
    </RequestDialog>
  );
}

function Tokens({ ids, text }: { ids: string[]; text: string }) {
  if (ids.length === 0) return null;
  const named = ids.slice(0, NAMED_MAX).map(printable).join(", ") + (ids.length > NAMED_MAX ? ", and more" : "");
  return <Notice tone="warning">{`${text} (${formatCount(ids.length, "token")}): ${named}`}</Notice>;
}

async function listAllTokens(signal: AbortSignal): Promise<TokenInfo[]> {
  const tokens: TokenInfo[] = [];
  for (;;) {
    const request = { path: ["access-tokens"], query: { start_after: tokens.at(-1)?.id } };
    const page = await send<{ access_tokens: TokenInfo[]; has_more: boolean }>(request, signal);
    tokens.push(...page.access_tokens);
    if (!page.has_more) return tokens;
  }
}
