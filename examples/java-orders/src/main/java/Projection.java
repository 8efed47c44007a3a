import static java.nio.file.StandardCopyOption.ATOMIC_MOVE;
import static java.util.concurrent.TimeUnit.SECONDS;

import dev.millrace.v1.CommitRequest;
import dev.millrace.v1.SubscribeRequest;
import dev.millrace.v1.SubscribeResponse;
import dev.millrace.v1.SubscriptionServiceGrpc;
import dev.millrace.v1.SubscriptionServiceGrpc.SubscriptionServiceBlockingStub;
import io.grpc.Context;
import io.grpc.StatusRuntimeException;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;

/** A simple member of a named consumer. For each account, it keeps a file such as "accounts/alice 70 3". */
final class Projection {
    private static final String CONSUMER = "balances";

    private final SubscriptionServiceBlockingStub subscriptions =
            SubscriptionServiceGrpc.newBlockingStub(Millrace.connect());
    private final Path directory;
    private String memberId = "";

    Projection(Path directory) {
        this.directory = directory;
    }

    void run() throws InterruptedException {
        while (true) {
            // Closing the context cancels the subscription.
            try (var session = Context.current().withCancellation()) {
                session.run(this::follow);
            } catch (StatusRuntimeException failure) {
                System.err.println("subscribing again: " + failure.getMessage());
                if (Millrace.detail(failure).getCode().equals("member_not_found")) {
                    memberId = "";
                }
            }
            Thread.sleep(200);
        }
    }

    private void follow() {
        var request = SubscribeRequest.newBuilder().setBasin(Millrace.BASIN).setConsumer(CONSUMER);
        subscriptions.subscribe(request.setMemberId(memberId).build()).forEachRemaining(event -> {
            if (!event.getHeartbeat().getMemberId().isEmpty()) {
                memberId = event.getHeartbeat().getMemberId();
            }
            switch (event.getEventCase()) {
                case BATCH -> update(event);
                case TRIMMED -> throw new IllegalStateException("records of " + event.getStream() + " are missing");
                case ERROR -> System.err.println(event.getStream() + ": " + event.getError().getMessage());
                default -> {}
            }
            // A commit without a cursor shows that the member is alive.
            var commit = CommitRequest.newBuilder().setBasin(Millrace.BASIN).setConsumer(CONSUMER);
            if (!event.getCursor().isEmpty()) {
                commit.addCursors(event.getCursor());
            }
            subscriptions.withDeadlineAfter(2, SECONDS).commit(commit.setMemberId(memberId).build());
        });
    }

    /** The file stands for a row in a database. The balance and the sequence number change atomically. */
    private void update(SubscribeResponse event) {
        var path = directory.resolve(Long.toUnsignedString(event.getStreamId()));
        try {
            String[] row = (Files.exists(path) ? Files.readString(path) : "new 0 0").strip().split(" ");
            long balance = Long.parseLong(row[1]);
            long next = Long.parseLong(row[2]);
            for (var record : event.getBatch().getRecordsList()) {
                if (record.getSeqNum() >= next) {
                    balance += Event.parse(record.getBody()).change();
                    next = record.getSeqNum() + 1;
                }
            }
            var draft = directory.resolve("." + path.getFileName());
            Files.writeString(draft, event.getStream() + " " + balance + " " + next + "\n");
            Files.move(draft, path, ATOMIC_MOVE);
        } catch (IOException failure) {
            throw new UncheckedIOException(failure);
        }
    }
}
