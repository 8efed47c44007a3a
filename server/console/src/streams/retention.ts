// The sentence below the title of a basin or stream that states when its records expire.

import { send } from "../api/http";
import { usePermissions } from "../api/identity";
import { formatPeriod } from "../lib/format";
import { useLoad, type Loaded } from "../lib/load";
import { retentionOf, type BasinConfig, type StreamConfig } from "./config";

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

function period(config: StreamConfig): string {
  const { retention_bytes, compaction } = config;
  const policy = retentionOf(config);
  const time = "age" in policy ? `for ${formatPeriod(policy.age)}` : "forever";
  const limits = [retention_bytes !== undefined && "the size limit", compaction && "compaction"].filter(Boolean);
  return limits.length > 0 ? `${time}, unless ${limits.join(" or ")} removes them` : time;
}
