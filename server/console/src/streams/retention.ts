// The sentence below the title of a basin or stream that states when its records expire.

import { send } from "../api/http";
import { usePermissions } from "../api/identity";
import { formatDuration } from "../lib/format";
import { useLoad, type Loaded } from "../lib/load";
import type { BasinConfig, StreamConfig } from "./config";

/** The retention of a configuration that sets none: seven days. */
const DEFAULT_POLICY = { age: 604_800 };

export function useBasinRetention(basin: string): Loaded<string> {
  const load = async (signal: AbortSignal) => {
    const config = await send<BasinConfig>({ path: ["basins", basin] }, signal);
    return `New streams keep their records ${period(config.default_stream_config ?? {})}.`;
  };
  return useLoad(usePermissions()("get-basin-config", { basin }) && load, [basin]);
}

export function useStreamRetention(basin: string, stream: string, exists: boolean): Loaded<string> {
  const load = async (signal: AbortSignal) => {
    const config = await send<StreamConfig>({ path: ["streams", stream], basin }, signal);
    return `This stream keeps its records ${period(config)}.`;
  };
  return useLoad(usePermissions()("get-stream-config", { basin, stream }) && exists && load, [basin, stream]);
}

function period({ retention_policy, retention_bytes, compaction }: StreamConfig): string {
  const policy = retention_policy ?? DEFAULT_POLICY;
  const time = "age" in policy ? `for ${formatDuration(policy.age)}` : "forever";
  const limits = [retention_bytes && "the size limit", compaction && "compaction"].filter(Boolean);
  return limits.length > 0 ? `${time}, unless ${limits.join(" or ")} removes them` : time;
}
