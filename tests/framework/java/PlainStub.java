// Usage: java PlainStub ADDRESS (values | pipeline | error)
//
// Calls a node through a plain grpc-java stub, and prints what it receives.

import com.google.protobuf.ByteString;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Metadata;
import io.grpc.StatusRuntimeException;
import io.grpc.stub.StreamObserver;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import raftcache.v1.Kv;
import raftcache.v1.KvServiceGrpc;

public class PlainStub {
    static final ByteString KEY = ByteString.copyFromUtf8("key");
    static final Kv.GetRequest GET = Kv.GetRequest.newBuilder().setKey(KEY).build();

    public static void main(String[] arguments) throws Exception {
        ManagedChannel channel = ManagedChannelBuilder.forTarget(arguments[0]).usePlaintext().build();
        var kv = KvServiceGrpc.newBlockingStub(channel).withDeadlineAfter(60, TimeUnit.SECONDS);
        switch (arguments[1]) {
            case "values" -> values(kv);
            case "pipeline" -> pipeline(KvServiceGrpc.newStub(channel));
            case "error" -> error(kv);
            default -> throw new IllegalArgumentException(arguments[1]);
        }
        channel.shutdownNow();
    }

    static Kv.PutRequest put(String value) {
        return Kv.PutRequest.newBuilder().setKey(KEY).setValue(ByteString.copyFromUtf8(value)).build();
    }

    /** Prints whether a value of several frames comes back unchanged, after a plain and a compressed request. */
    static void values(KvServiceGrpc.KvServiceBlockingStub kv) {
        for (String compression : new String[] {"identity", "gzip"}) {
            Kv.PutRequest request = put(compression.repeat(7_000));
            kv.withCompression(compression).put(request);
            System.out.println(compression + " " + request.getValue().equals(kv.get(GET).getEntry().getValue()));
        }
    }

    /** Sends 100 pairs of a put and a get on one stream, and prints each request's id with the value that it read. */
    static void pipeline(KvServiceGrpc.KvServiceStub kv) throws Exception {
        var done = new CompletableFuture<Void>();
        var requests = kv.pipeline(new StreamObserver<Kv.PipelineResponse>() {
            public void onNext(Kv.PipelineResponse response) {
                String value = response.getResults(1).getGet().getEntry().getValue().toStringUtf8();
                System.out.println(response.getRequestId() + " " + value);
            }

            public void onError(Throwable error) {
                done.completeExceptionally(error);
            }

            public void onCompleted() {
                done.complete(null);
            }
        });
        for (int id = 1; id <= 100; id++) {
            requests.onNext(Kv.PipelineRequest.newBuilder()
                .setRequestId(id)
                .addOperations(Kv.Operation.newBuilder().setPut(put(Integer.toString(id))))
                .addOperations(Kv.Operation.newBuilder().setGet(GET))
                .build());
        }
        requests.onCompleted();
        done.get();
    }

    /** Prints the status and the trailers of a put that fails. */
    static void error(KvServiceGrpc.KvServiceBlockingStub kv) {
        try {
            kv.put(put("value"));
        } catch (StatusRuntimeException error) {
            System.out.println(error.getMessage());
            for (String name : new String[] {"raftcache-reason", "raftcache-definite"}) {
                System.out.println(error.getTrailers().get(Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER)));
            }
        }
    }
}
