# Prometheus alerts for members, backups, certificates, the ack policy and transactions
groups:
  - name: members
    rules:
      - alert: MemberDown
        # For a target that has been a member. The alert's own series keeps it firing, however long that is ago.
        expr: >-
          up == 0 and on (job, instance)
          (max_over_time(quorumlog_raft_term[30d]) or max_over_time(ALERTS{alertname="MemberDown", alertstate="firing"}[1d]))
        for: 3m
        annotations: {summary: "{{ $labels.instance }} does not answer. See quorumlog doctor"}
      - alert: VoterUnreachable
        # Also if service discovery has dropped its target, which then has no `up`.
        expr: max by (job, member_id) (quorumlog_voter_unreachable) == 1
        for: 3m
        annotations: {summary: "Voter {{ $labels.member_id }} is down, or a member cannot reach it. See quorumlog doctor"}
      - alert: MemberHasNoLeader
        expr: etcd_server_has_leader == 0 and on (job, instance) quorumlog_raft_term
        for: 1m
        annotations: {summary: "{{ $labels.instance }} is cut off, or there is no majority. See quorumlog doctor"}
      - alert: MemberSteppedAside
        expr: quorumlog_stepped_aside == 1
        for: 1m
        annotations: {summary: "{{ $labels.instance }} has stepped aside: {{ $labels.cause }}. See quorumlog doctor"}
      - alert: StateDamaged
        expr: quorumlog_state_damaged_values > 0 or quorumlog_state_corrupt == 1
        for: 1m
        annotations: {summary: "{{ $labels.instance }} has damage that it cannot repair now. See quorumlog doctor"}
      - alert: TwoClusters
        expr: max by (job) (quorumlog_peer_outsider{kind=~"other_cluster|other_founding"}) == 1
        annotations: {summary: "A member has met another cluster at a peer's address. Delete nothing, and see quorumlog doctor"}
      - alert: NoSpace
        expr: max by (job) (quorumlog_no_space) > 0
        annotations: {summary: "New writes are refused: a disk is full, or the quota is reached. See quorumlog doctor"}
      - alert: SpaceRunsOut
        expr: quorumlog_space_left_seconds < 14 * 86400
        for: 15m
        annotations: {summary: "At the present growth, the {{ $labels.limit }} of {{ $labels.instance }} is full in {{ $value | humanizeDuration }}. See quorumlog doctor"}
  - name: backups and certificates
    rules:
      - alert: ArchiveSilent
        # Also if the archiver has never run, cannot write, has no base, or has refused this cluster.
        expr: time() - max by (job) (quorumlog_last_archived_timestamp_seconds) > 60
        for: 5m
        annotations: {summary: "New writes are in no backup. See the messages of quorumlog snapshot follow"}
      - alert: BackupOverdue
        # For the daily bases of an archive. The range covers members that have restarted since, and report 0.
        expr: time() - max by (job) (max_over_time(quorumlog_last_backup_timestamp_seconds[26h])) > 26 * 3600
        annotations: {summary: "No member has sent a copy of the store for 26 hours. See the messages of quorumlog snapshot follow"}
      - alert: CertificateExpires
        expr: >-
          min without (port, role, common_name) (
            {__name__=~"quorumlog_(server_|peer_)?certificate_expiry_timestamp_seconds"}
          ) - time() < 14 * 86400
        annotations: {summary: "A certificate or a CA of {{ $labels.instance }} expires within two weeks. See quorumlog doctor"}
  - name: ack policy
    rules:
      - alert: AckPolicyUnmet
        expr: min by (job) (quorumlog_ack_policy_met) == 0
        for: 1m
        annotations: {summary: "Writes are not meeting the ack policy. To find the member at fault: quorumlog doctor"}
      - alert: AckPolicyDegraded
        # Also while it flaps between degraded and recovering. A member without a leader has a stale state.
        expr: min by (job) (quorumlog_ack_policy_state{state="sync"} and on (job, instance) etcd_server_has_leader == 1) == 0
        for: 1m
        annotations: {summary: "The ack policy is degraded: writes need only a majority, or are refused. See quorumlog doctor"}
      - alert: AckPolicyMissed
        # Outages that are too short for the alerts above, but keep happening.
        expr: sum by (job) (increase(quorumlog_ack_no_tx_total[5m])) > 0
        for: 10m
        annotations: {summary: "Writes keep missing their acknowledgements. For each member's lag: quorumlog ack show"}
      - alert: AckPolicySuspended
        expr: max by (job) (quorumlog_ack_policy_suspended) == 1
        annotations: {summary: "A recovery has suspended the ack policy. To set it again: quorumlog doctor"}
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
