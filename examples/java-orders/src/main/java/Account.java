import dev.millrace.v1.AppendRecord;
import dev.millrace.v1.AppendRequest;
import dev.millrace.v1.CheckTailRequest;
import dev.millrace.v1.ReadRequest;
import dev.millrace.v1.RecordServiceGrpc.RecordServiceBlockingStub;
import dev.millrace.v1.SequencedRecord;
import io.grpc.StatusRuntimeException;
import java.util.HashMap;
import java.util.Map;

/** The result of a stream's records before {@code next}. It may be out of date, but it is never wrong. */
final class Account {
    private final String stream;
    private final Map<String, Event> orders = new HashMap<>();
    private long next;
    private long balance;

    Account(String stream) {
        this.stream = stream;
    }

    /** Returns the stored decision on an order. After an exception, the order may be stored or not. */
    synchronized Event place(RecordServiceBlockingStub records, long epoch, String orderId, long amount) {
        while (!orders.containsKey(orderId)) {
            var decision = Event.decide(balance, orderId, amount);
            try {
                var ack = records.appendOnce(AppendRequest.newBuilder()
                        .setBasin(Millrace.BASIN).setStream(stream)
                        .setIdempotencyKey(orderId).setEpoch(epoch).setMatchSeqNum(next)
                        .addRecords(AppendRecord.newBuilder().setBody(decision.body()))
                        .build());
                if (!ack.getIsRepeat()) {
                    apply(ack.getStart().getSeqNum(), decision);
                    break;
                }
            } catch (StatusRuntimeException failure) {
                String code = Millrace.detail(failure).getCode();
                if (!code.equals("seq_num_mismatch") && !code.equals("idempotency_key_conflict")) {
                    throw failure;
                }
            }
            // The stream has records that this process has not seen.
            catchUp(records);
        }
        return orders.get(orderId);
    }

    private void catchUp(RecordServiceBlockingStub records) {
        var request = CheckTailRequest.newBuilder().setBasin(Millrace.BASIN).setStream(stream).build();
        long tail = records.checkTail(request).getTail().getSeqNum();
        if (next >= tail) {
            return;
        }
        var read = ReadRequest.newBuilder().setBasin(Millrace.BASIN).setStream(stream).setSeqNum(next).setWaitSecs(0);
        records.readSession(read.build()).forEachRemaining(response -> {
            for (var record : response.getRecordsList()) {
                if (!isCommand(record)) {
                    apply(record.getSeqNum(), Event.parse(record.getBody()));
                }
            }
        });
        // A restore skips sequence numbers, so the tail need not follow the last record.
        next = Math.max(next, tail);
    }

    private void apply(long seqNum, Event stored) {
        next = seqNum + 1;
        balance += stored.change();
        orders.put(stored.orderId(), stored);
    }

    private static boolean isCommand(SequencedRecord record) {
        return record.getHeadersCount() == 1 && record.getHeaders(0).getName().isEmpty();
    }
}
