// The public interface of the package.

export type { Names, Scope, TokenOptions } from "./access.js";
export type { BatchOptions, Conditions } from "./append/conditions.js";
export type { Attempt } from "./attempt.js";
export { Basin, Client } from "./client.js";
export type { KeyOptions } from "./client.js";
export type { BasinConfig, Compaction, StreamChanges, StreamConfig } from "./config.js";
export { Consumer } from "./consumer.js";
export type { ConsumerConfig, SeekOptions } from "./consumer.js";
export { ConditionFailed, MillraceError, OutcomeUnknown, RetryLater, SignedOut } from "./errors.js";
export { Lease } from "./lease.js";
export type { LeaseInfo, LeaseOptions } from "./lease.js";
export type { BasinInfo, ConsumerInfo, ConsumerLag, ListOptions, StreamDescription, StreamInfo } from "./listing.js";
export { Producer } from "./producer.js";
export type { ProducerOptions, Ticket } from "./producer.js";
export type { ReadOptions } from "./reader.js";
export { StoredRecord } from "./records.js";
export type { Ack, Batch, Bytes, NewRecord, RetryCause, StreamError, SubscriptionEvent, Trimmed } from "./records.js";
export type { Handler, RunOptions } from "./runner.js";
export type { CallOptions, ClientOptions, Logger, TlsOptions } from "./settings.js";
export { Stream } from "./stream.js";
export type { SubscribeOptions, Subscription } from "./subscription.js";
