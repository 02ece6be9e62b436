/// The commands under one heading of the help. A command is available only if it is listed in a group.
package struct CommandGroup {
    let title: String
    package let commands: [any Command.Type]

    package init(_ title: String, _ commands: [any Command.Type]) { (self.title, self.commands) = (title, commands) }
}

/// The commands of this module, by group.
package enum Commands {
    package static let swarm: [any Command.Type] = [
        SignalChooseCommand.self, SignalReportCommand.self, SignalRankCommand.self, SignalProposeCommand.self,
        SignalRewardCommand.self, SignalPenalizeCommand.self, SignalListCommand.self, SignalWatchCommand.self,
        SignalFollowCommand.self,
        AgentRegisterCommand.self, AgentShowCommand.self, AgentListCommand.self, AgentFindCommand.self,
        AgentWatchCommand.self, AgentRetireCommand.self,
        ChatJoinCommand.self, ChatCreateCommand.self, ChatListCommand.self, ChatShowCommand.self,
        ChatSayCommand.self, ChatReadCommand.self,
        ChatFollowCommand.self, ChatMarkReadCommand.self, ChatMembersCommand.self, ChatAddCommand.self,
        ChatRemoveCommand.self, ChatLeaveCommand.self, ChatTakeTurnCommand.self, ChatPassTurnCommand.self,
        ChatEndTurnCommand.self, ChatSetRulesCommand.self,
    ]
    package static let nodes: [any Command.Type] = [
        InitCommand.self, ClusterCommand.self, DemoCommand.self, HealthCommand.self, UsageCommand.self,
        MemberListCommand.self, MemberRemoveCommand.self,
    ]
    package static let events: [any Command.Type] = [
        EventPublishCommand.self, EventListCommand.self, EventShowCommand.self, EventFollowCommand.self,
        GroupListCommand.self, GroupShowCommand.self, GroupDeleteCommand.self, MessageSendCommand.self,
        MessageReceiveCommand.self, MessageListCommand.self,
    ]
    package static let sharedData: [any Command.Type] = [
        ContextListCommand.self, ContextGetCommand.self, ContextSetCommand.self, ContextDeleteCommand.self,
        ContextClearCommand.self, BlobPutCommand.self, BlobGetCommand.self, BlobListCommand.self,
        BlobShowCommand.self, BlobDeleteCommand.self,
    ]
    package static let retention: [any Command.Type] = [
        RetentionListCommand.self, RetentionSetCommand.self, RetentionRemoveCommand.self, RetentionPurgeCommand.self,
        RetentionEraseCommand.self,
    ]
    package static let work: [any Command.Type] = [
        TaskPostCommand.self, TaskListCommand.self, TaskShowCommand.self, TaskStepsCommand.self,
        TaskCancelCommand.self, TaskRetryCommand.self, TaskDeleteCommand.self,
        WorkflowListCommand.self, WorkflowShowCommand.self, WorkflowSetCommand.self, WorkflowRunCommand.self,
        WorkflowDeleteCommand.self,
        ExecutionListCommand.self, ExecutionShowCommand.self, ExecutionApproveCommand.self,
        ExecutionRejectCommand.self, ExecutionCancelCommand.self, ExecutionPauseCommand.self,
        ExecutionResumeCommand.self, ExecutionRetryCommand.self, ExecutionForkCommand.self,
        ExecutionDeleteCommand.self,
        ApprovalListCommand.self, ApprovalAnswerCommand.self, LogListCommand.self,
    ]
    package static let models: [any Command.Type] = [
        PromptAgentListCommand.self, PromptAgentShowCommand.self, PromptAgentSetCommand.self,
        PromptAgentDeleteCommand.self, CostListCommand.self, CostSummaryCommand.self, BudgetListCommand.self,
        BudgetReleaseCommand.self,
    ]
    package static let daemons: [any Command.Type] = [
        RunCommand.self, LLMCommand.self, MCPCommand.self, BridgeCommand.self, ForwardCommand.self,
    ]
    package static let access: [any Command.Type] = [
        TokenCreateCommand.self, TokenListCommand.self, TokenRenewCommand.self, TokenRevokeCommand.self,
        RoleSetCommand.self,
        RoleListCommand.self, RoleRemoveCommand.self, CanCommand.self, TenantCreateCommand.self,
        TenantListCommand.self, TenantShowCapCommand.self, TenantSetCapCommand.self, TenantRemoveCapCommand.self,
        TenantRemoveCommand.self, LoginCommand.self,
        EnvironmentCommand.self,
    ]
    package static let keys: [any Command.Type] = [
        KeyListCommand.self, KeyRotateCommand.self, KeyDropCommand.self, KeyShowCommand.self,
        KeyFingerprintCommand.self,
    ]
    package static let operations: [any Command.Type] = [
        DataResumeCommand.self, DataImportCommand.self, UpgradeStatusCommand.self, UpgradeFinishCommand.self,
        BenchPostCommand.self,
        BenchFanoutCommand.self, BenchExecutionsCommand.self,
    ]

    /// The line that introduces each noun in the help.
    static let nounSummaries = [
        "signal": "Learn together which approach works best.",
        "agent": "Register agents, and find them by their capabilities.",
        "chat": "Talk in a group, and take turns.",
        "member": "Manage the nodes of the cluster.",
        "event": "Publish and read events.",
        "group": "Inspect queue groups, whose consumers share the events of a topic.",
        "message": "Send direct messages to agents, and read them.",
        "context": "Read and write the keys and values that agents share.",
        "blob": "Store files in the cluster.",
        "task": "Post work for an agent, and manage it.",
        "workflow": "Define and run workflows.",
        "execution": "Inspect and control the executions of workflows.",
        "approval": "Answer work that waits for a person.",
        "log": "Read the log lines of agents.",
        "prompt-agent": "Manage agents that consist of a model and a system prompt.",
        "cost": "Show what model calls have cost.",
        "budget": "Inspect the limits on spending for model calls.",
        "token": "Manage the credentials of clients.",
        "role": "Manage named sets of grants.",
        "tenant": "Isolate several users on the same nodes, and cap their spending.",
        "key": "Manage the cluster's keys.",
        "retention": "Limit how long events are kept, and delete them.",
        "data": "Check, back up and move the data of a node.",
        "upgrade": "Move a cluster to a new release.",
        "bench": "Measure a cluster's throughput and latency.",
    ]
}
