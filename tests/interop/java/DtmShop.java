// An initiator on DTM's Java client, and a participant with its barrier. It answers each line of its input.
//
// The arguments are the coordinator's address, the URL of the database, and optionally a token.
// The first line of output is the participant's URL.

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import feign.Feign;
import feign.FeignException;
import feign.jackson.JacksonDecoder;
import feign.jackson.JacksonEncoder;
import java.sql.DriverManager;
import pub.dtm.client.DtmClient;
import pub.dtm.client.barrier.BranchBarrier;
import pub.dtm.client.exception.FailureException;
import pub.dtm.client.saga.Saga;
import pub.dtm.client.stub.DtmFeignClient;

/** Books the call in the ledger, unless its path is /refuse. */
void answer(HttpExchange exchange, String database) throws IOException {
    Map<String, String[]> query = new HashMap<>();
    for (String pair : exchange.getRequestURI().getQuery().split("&")) {
        query.put(pair.split("=")[0], new String[] {pair.split("=")[1]});
    }
    int status = 200;
    try (var connection = DriverManager.getConnection(database)) {
        new BranchBarrier(query).call(connection, barrier -> {
            if (exchange.getRequestURI().getPath().equals("/refuse")) {
                throw new FailureException("sold out");
            }
            var insert = connection.prepareStatement("INSERT INTO java_ledger VALUES (?, ?)");
            insert.setString(1, barrier.getGid());
            insert.setString(2, barrier.getBranchId() + ":" + barrier.getOp());
            insert.execute();
        });
    } catch (FailureException refusal) {
        status = 409;
    } catch (Exception error) {
        error.printStackTrace();
        status = 500;
    }
    exchange.sendResponseHeaders(status, 2);
    exchange.getResponseBody().write("{}".getBytes());
    exchange.close();
}

/** Runs a transaction with an action or a try at each of the URLs. All further calls go to `other`. */
void run(DtmClient client, String kind, String gid, String other, List<String> urls) throws Exception {
    if (kind.equals("tcc")) {
        client.tccGlobalTransaction(gid, tcc -> {
            for (String url : urls) {
                tcc.callBranch(Map.of("euros", 3), url, other, other);
            }
        });
        return;
    }
    Saga saga = client.newSaga(gid).enableWaitResult();
    urls.forEach(url -> saga.add(url, other, Map.of("euros", 3)));
    (kind.equals("concurrent") ? saga.enableConcurrent() : saga).submit();
}

DtmClient withToken(String address, String token) {
    return new DtmClient(Feign.builder().encoder(new JacksonEncoder()).decoder(new JacksonDecoder())
        .requestInterceptor(request -> request.header("Authorization", "Bearer " + token))
        .target(DtmFeignClient.class, "http://" + address));
}

void main(String[] arguments) throws Exception {
    HttpServer server = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
    server.createContext("/", exchange -> answer(exchange, arguments[1]));
    server.setExecutor(Executors.newCachedThreadPool());
    server.start();
    IO.println("http://127.0.0.1:" + server.getAddress().getPort());

    DtmClient client = arguments.length > 2 ? withToken(arguments[0], arguments[2]) : new DtmClient(arguments[0]);
    for (String line; (line = IO.readln()) != null;) {
        List<String> words = List.of(line.split(" "));
        try {
            run(client, words.get(0), words.get(1), words.get(2), words.subList(3, words.size()));
            IO.println("done");
        } catch (FailureException failure) {
            IO.println(failure.getCause() instanceof FeignException cause ? cause.status() : "failed");
        }
    }
}
