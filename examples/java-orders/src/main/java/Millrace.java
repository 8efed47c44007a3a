import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.gson.Gson;
import com.google.gson.reflect.TypeToken;
import com.google.protobuf.InvalidProtocolBufferException;
import dev.millrace.v1.ErrorDetail;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.StatusRuntimeException;
import io.grpc.TlsChannelCredentials;
import io.grpc.protobuf.StatusProto;
import io.grpc.stub.MetadataUtils;
import java.io.InputStreamReader;
import java.net.URI;
import java.util.Map;

/** Opens channels to Millrace, and decodes its errors. */
final class Millrace {
    static final String BASIN = "orders-basin";

    private Millrace() {}

    /** Connects to every address of the endpoint's host. */
    static ManagedChannel connect() {
        var endpoint = URI.create(System.getenv().getOrDefault("S2_ACCOUNT_ENDPOINT", "http://127.0.0.1:8080"));
        var security = "http".equals(endpoint.getScheme())
                ? InsecureChannelCredentials.create()
                : TlsChannelCredentials.create();
        var headers = new Metadata();
        if (System.getenv("S2_ACCESS_TOKEN") instanceof String token) {
            headers.put(Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER), "Bearer " + token);
        }
        var config = new InputStreamReader(Millrace.class.getResourceAsStream("/grpc_service_config.json"), UTF_8);
        return Grpc.newChannelBuilder("dns:///" + endpoint.getAuthority(), security)
                .defaultServiceConfig(new Gson().fromJson(config, new TypeToken<Map<String, ?>>() {}))
                .keepAliveTime(10, SECONDS).keepAliveTimeout(1, SECONDS).keepAliveWithoutCalls(true)
                .intercept(MetadataUtils.newAttachHeadersInterceptor(headers))
                .build();
    }

    /** Returns the server's description of a failure. Without a response, it has no code, and is retryable. */
    static ErrorDetail detail(StatusRuntimeException failure) {
        var status = StatusProto.fromThrowable(failure);
        if (status.getDetailsCount() == 0) {
            return ErrorDetail.newBuilder().setRetryable(true).build();
        }
        try {
            return status.getDetails(0).unpack(ErrorDetail.class);
        } catch (InvalidProtocolBufferException _) {
            throw failure;
        }
    }
}
