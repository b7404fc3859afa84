// A service on jetcd that watches a key, and holds a lock for which a rival waits. It answers each line of its input.
//
// Each of the three has a client of its own, so that none benefits from the login of another.

import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.options.WatchOption;
import io.grpc.stub.StreamObserver;

final long LEASE_S = 12;

ByteSequence bytes(String text) {
    return ByteSequence.from(text, UTF_8);
}

Client client(String[] endpoints) {
    // A request for a lock is retried each time that its member stops, by default only twice.
    return Client.builder().endpoints(endpoints).user(bytes("shop")).password(bytes("secret"))
        .retryMaxAttempts(20).build();
}

long keptLease(Client client, BlockingQueue<String> renewals) throws Exception {
    long lease = client.getLeaseClient().grant(LEASE_S).get().getID();
    client.getLeaseClient().keepAlive(lease, new StreamObserver<LeaseKeepAliveResponse>() {
        public void onNext(LeaseKeepAliveResponse response) {
            renewals.add("renewed");
        }

        public void onError(Throwable error) {
            System.err.println("lease: " + error);
            if (error.getMessage().contains("lease not found")) {
                renewals.add("lost");
            }
        }

        public void onCompleted() {
            renewals.add("lost");
        }
    });
    return lease;
}

void main(String[] endpoints) throws Exception {
    BlockingQueue<String> events = new LinkedBlockingQueue<>(), renewals = new LinkedBlockingQueue<>();
    Watch.Listener listener = Watch.listener(
        response -> response.getEvents().forEach(event -> events.add(event.getKeyValue().getValue().toString())),
        error -> System.err.println("watch: " + error),
        () -> events.add("the watch has ended"));
    client(endpoints).getWatchClient()
        .watch(bytes("shop/config"), WatchOption.builder().withRevision(1).build(), listener);

    Client holder = client(endpoints), rival = client(endpoints);
    ByteSequence held = holder.getLockClient().lock(bytes("shop/lock"), keptLease(holder, renewals)).get().getKey();
    var wanted = rival.getLockClient().lock(bytes("shop/lock"), keptLease(rival, new LinkedBlockingQueue<>()));
    IO.println(held);

    for (String line; (line = IO.readln()) != null;) {
        IO.println(switch (line) {
            case "event" -> events.take();
            case "renewal" -> {
                renewals.removeIf("renewed"::equals);
                yield renewals.take();
            }
            case "rival" -> wanted.isDone() ? wanted.get().getKey() : "waits";
            case "unlock" -> {
                holder.getLockClient().unlock(held).get();
                yield wanted.get().getKey();
            }
            default -> "unknown command";
        });
    }
}
