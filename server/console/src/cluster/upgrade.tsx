// The feature level of the cluster, and the stage of an upgrade.

import { Notice } from "../ui/feedback";
import { Stat } from "../ui/layout";
import type { UpgradeStatus } from "./status";

export function FeatureLevelStat({ feature_level, can_roll_back }: UpgradeStatus) {
  return (
    <Stat label="Feature level" note={can_roll_back ? "A rollback is possible" : "A rollback is not possible"}>
      {feature_level}
    </Stat>
  );
}

/** Shows nothing unless an upgrade waits for the operator. */
export function UpgradeNotice({ can_roll_back, is_finalizing, feature_level_max, pending_features }: UpgradeStatus) {
  const command = <code>millrace cluster finalize</code>;
  if (is_finalizing) {
    return (
      <Notice tone="warning">
        <div>
          <strong>The finalization of an upgrade is not complete.</strong> Run {command} again.
        </div>
      </Notice>
    );
  }
  if (!can_roll_back) return null;
  return (
    <Notice tone="info">
      <div>
        <strong>The upgrade can still be rolled back.</strong> Run {command} to make it permanent, and to enable feature
        level {feature_level_max}:
        <ul>
          {pending_features.map((feature) => (
            <li>{feature}</li>
          ))}
        </ul>
      </div>
    </Notice>
  );
}
