import static java.util.concurrent.TimeUnit.MILLISECONDS;

import dev.millrace.v1.AcquireLeaseRequest;
import dev.millrace.v1.AcquireLeaseResponse;
import dev.millrace.v1.LeaseServiceGrpc;
import dev.millrace.v1.LeaseServiceGrpc.LeaseServiceBlockingStub;
import dev.millrace.v1.RenewLeaseRequest;
import io.grpc.StatusRuntimeException;
import java.util.UUID;

/** Elects the active writer with a lease. */
final class Election {
    private static final String STREAM = "writer";
    private static final long DURATION_MS = 2000;

    // These calls have their own channel. The call after a timeout then always goes to the next node.
    private final LeaseServiceBlockingStub leases = LeaseServiceGrpc.newBlockingStub(Millrace.connect());
    private volatile long epoch;

    /** Returns the generation of the lease, or 0 in a standby. */
    long epoch() {
        return epoch;
    }

    /** Alternates between waiting for the lease and holding it. It ends only with a permanent error. */
    void run(String holder) throws InterruptedException {
        while (true) {
            var grant = acquire(holder);
            epoch = grant.getLease().getGeneration();
            System.err.println("active in epoch " + epoch);
            renewUntilLost(grant.getToken());
            epoch = 0;
            System.err.println("standby");
        }
    }

    private AcquireLeaseResponse acquire(String holder) throws InterruptedException {
        var request = AcquireLeaseRequest.newBuilder()
                .setBasin(Millrace.BASIN).setStream(STREAM).setHolder(holder)
                .setDurationMs(DURATION_MS).setWaitMs(500).setAttemptId(UUID.randomUUID().toString())
                .build();
        while (true) {
            try {
                return leases.withDeadlineAfter(1000, MILLISECONDS).acquireLease(request);
            } catch (StatusRuntimeException failure) {
                var detail = Millrace.detail(failure);
                if (!detail.getRetryable() && !detail.getCode().equals("lease_held")) {
                    throw failure;
                }
                if (detail.getRetryable()) {
                    System.err.println("cannot acquire the lease: " + failure.getMessage());
                    Thread.sleep(100);
                }
            }
        }
    }

    private void renewUntilLost(String token) throws InterruptedException {
        var request = RenewLeaseRequest.newBuilder().setBasin(Millrace.BASIN).setStream(STREAM).setToken(token).build();
        long renewedAt = System.nanoTime();
        while (true) {
            long sentAt = System.nanoTime();
            try {
                leases.withDeadlineAfter(500, MILLISECONDS).renewLease(request);
                renewedAt = sentAt;
                Thread.sleep(500);
            } catch (StatusRuntimeException failure) {
                System.err.println("cannot renew the lease: " + failure.getMessage());
                boolean hasExpired = System.nanoTime() - renewedAt >= MILLISECONDS.toNanos(DURATION_MS);
                if (hasExpired || !Millrace.detail(failure).getRetryable()) {
                    return;
                }
            }
        }
    }
}
