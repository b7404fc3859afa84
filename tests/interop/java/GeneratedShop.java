// Uses the client that OpenAPI Generator has made, and prints what it reads.
//
// The arguments are the URLs of the coordinator, of a step that succeeds, and of one that refuses.

import org.openapitools.client.ApiClient;
import org.openapitools.client.ApiException;
import org.openapitools.client.api.DefaultApi;
import org.openapitools.client.model.*;

Request saga(String gid, String url) {
    return new Request().gid(gid).transType(Request.TransTypeEnum.SAGA).waitResult(true)
        .addStepsItem(new Step().action(url)).addPayloadsItem(new Payload("3"));
}

void print(String what, Object... values) {
    IO.println(what + ": " + String.join(" ", Arrays.stream(values).map(String::valueOf).toList()));
}

void main(String[] urls) throws Exception {
    DefaultApi api = new DefaultApi(new ApiClient().setBasePath(urls[0]).setReadTimeout(60_000));

    String gid = api.newGid().getGid();
    api.submit(saga(gid, urls[1]));
    Transaction saga = api.getTransaction(gid, true);
    List<String> results = saga.getTimeline().stream().map(Attempt::getResult).toList();
    print("saga", api.query(gid).getTransaction().getStatus(), saga.getStatus(), results);

    try {
        api.submit(saga("refused", urls[2]));
    } catch (ApiException error) {
        print("refused", error.getCode(), DtmProblem.fromJson(error.getResponseBody()).getStatus());
    }

    api.prepare(new Request().gid("tcc").transType(Request.TransTypeEnum.TCC).timeoutToFail(600L));
    api.registerBranch(new Branch().gid("tcc").transType(Branch.TransTypeEnum.TCC).branchId("01")
        .confirm(urls[1]).cancel(urls[1]).data(new Payload("3")));
    print("tcc", api.retryTransaction("tcc", "a test", null).getStatus(), api.query("tcc").getBranches().size());

    try {
        api.getTransaction("unknown", null);
    } catch (ApiException error) {
        print("unknown", api.query("unknown").getTransaction(), error.getCode());
    }

    Page page = api.listTransactions(
        null, null, null, null, null, null, null, null, null, null, null, null, null, null, null, null);
    print("lists", page.getTransactions().size(), api.all(null, null, null, null, null, null, null).getTransactions().size(),
        api.getStatus().getExecutor().getEpoch() > Integer.MAX_VALUE, api.getCluster().getMembers().size());

    api.startWorkflow(new WorkflowRequest().gid("flow").service("shop").function("pay").arguments("[[], {}]"));
    print("workflow", api.getStory("flow", null, null, null).getFunction(),
        api.listFunctions(null, null, null).getFunctions().size(), api.getTransaction("flow", null).getRunsIn() != null);
}
