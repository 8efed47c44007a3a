// Stores each line of the input once, even across a failover. A line is a key, a space, and the body of a record.
//
//   java -cp target/orders.jar SafeAppend HOST:PORT BASIN STREAM

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.gson.Gson;
import com.google.gson.reflect.TypeToken;
import com.google.protobuf.ByteString;
import dev.millrace.v1.AppendRecord;
import dev.millrace.v1.AppendRequest;
import dev.millrace.v1.RecordServiceGrpc;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;

void main(String[] args) {
    String target = args[0];
    String basin = args[1];
    String stream = args[2];

    var config = new InputStreamReader(getClass().getResourceAsStream("/grpc_service_config.json"), UTF_8);
    var channel = Grpc.newChannelBuilder(target, InsecureChannelCredentials.create())
            .defaultServiceConfig(new Gson().fromJson(config, new TypeToken<Map<String, ?>>() {}))
            .keepAliveTime(10, SECONDS).keepAliveTimeout(1, SECONDS).keepAliveWithoutCalls(true)
            .build();
    var records = RecordServiceGrpc.newBlockingStub(channel);

    for (String line = IO.readln(); line != null; line = IO.readln()) {
        String key = line.split(" ", 2)[0];
        String body = line.substring(key.length()).strip();
        var ack = records.appendOnce(AppendRequest.newBuilder()
                .setBasin(basin).setStream(stream).setIdempotencyKey(key)
                .addRecords(AppendRecord.newBuilder().setBody(ByteString.copyFromUtf8(body)))
                .build());
        IO.println(ack.getStart().getSeqNum());
    }
    channel.shutdown();
}
