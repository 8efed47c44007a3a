import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import dev.millrace.v1.RecordServiceGrpc;
import dev.millrace.v1.RecordServiceGrpc.RecordServiceBlockingStub;
import io.grpc.StatusRuntimeException;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.URI;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executors;
import java.util.regex.Pattern;

/** Takes orders while this process holds the lease. */
final class OrderWriter {
    private static final Pattern ORDER =
            Pattern.compile("PUT /accounts/([\\w-]{1,64})/orders/([\\w-]{1,64})\\?amount=(-?\\d{1,9})");

    private final RecordServiceBlockingStub records = RecordServiceGrpc.newBlockingStub(Millrace.connect());
    private final Election election = new Election();
    private final Map<String, Account> accounts = new ConcurrentHashMap<>();

    private record Reply(int status, String text) {}

    void serve(String address) throws IOException, InterruptedException {
        var uri = URI.create("http://" + address);
        var server = HttpServer.create(new InetSocketAddress(uri.getHost(), uri.getPort()), 0, "/", this::handle);
        server.setExecutor(Executors.newVirtualThreadPerTaskExecutor());
        server.start();
        try {
            election.run(address);
        } finally {
            server.stop(0);
        }
    }

    private void handle(HttpExchange exchange) throws IOException {
        try (exchange) {
            var reply = place(exchange.getRequestMethod() + " " + exchange.getRequestURI());
            byte[] body = (reply.text() + "\n").getBytes(UTF_8);
            exchange.sendResponseHeaders(reply.status(), body.length);
            exchange.getResponseBody().write(body);
        }
    }

    private Reply place(String request) {
        var order = ORDER.matcher(request);
        if (!order.matches()) {
            return new Reply(400, "invalid account, order or amount");
        }
        long epoch = election.epoch();
        if (epoch == 0) {
            return new Reply(503, "standby");
        }
        var account = accounts.computeIfAbsent("accounts/" + order.group(1), Account::new);
        long amount = Long.parseLong(order.group(3));
        try {
            var decision = account.place(records.withDeadlineAfter(2, SECONDS), epoch, order.group(2), amount);
            return decision.amount() == amount
                    ? new Reply(200, decision.outcome())
                    : new Reply(422, "the order has another amount");
        } catch (StatusRuntimeException failure) {
            return new Reply(503, failure.getMessage());
        }
    }
}
