# Prometheus alerts for distributed transactions. etcd's alerts cover the members
groups:
  - name: distributed transactions
    rules:
      - alert: TransactionsNeedAttention
        expr: max by (job) (quorumlog_transactions_attention) > 0
        annotations: {summary: "{{ $value }} transactions need attention. For the reasons: quorumlog tx list --attention"}
      - alert: ParticipantFails
        expr: max by (job, participant) (quorumlog_participants_failing_seconds) > 300
        annotations: {summary: "Repair {{ $labels.participant }}, then run quorumlog tx retry --attention"}
      - alert: TransactionsPaused
        expr: max by (job) (quorumlog_transactions_paused) == 1
        annotations: {summary: "The cluster was restored. If no other copy of it runs: quorumlog tx resume"}
      - alert: TransactionsHalted
        expr: min by (job) (quorumlog_transactions_halted) == 1
        for: 1m
        annotations: {summary: "No member executes transactions. Find out why: quorumlog doctor"}
      - alert: RecordsUnreadable
        expr: max by (job) (quorumlog_transactions_unreadable_records) > 0
        for: 1m
        annotations: {summary: "{{ $value }} records are damaged. For their keys and repair: quorumlog doctor"}
      - alert: TransactionsPileUp
        expr: max by (job) (sum by (job, instance) (quorumlog_transactions_unfinished)) > 50000
        annotations: {summary: "At 100,000 unfinished transactions, new ones are refused: quorumlog tx top"}
  - name: workflows
    rules:
      - alert: FunctionUnserved
        expr: max by (job, service, function) (quorumlog_workflows_function_workers) == 0
        for: 2m
        annotations: {summary: "No running worker of {{ $labels.service }} defines {{ $labels.function }}: quorumlog tx functions --unserved"}
      - alert: WorkflowsQueueUp
        expr: max by (job, service, function) (quorumlog_workflows_unfinished{state="queued"}) > 1000
        for: 15m
        annotations: {summary: "{{ $value }} workflows of {{ $labels.function }} lack a worker or a slot: quorumlog tx functions"}
