/// The commands under one heading of the help. A command is available only if it is listed in a group.
package struct CommandGroup {
    let title: String
    package let commands: [any Command.Type]

    package init(_ title: String, _ commands: [any Command.Type]) { (self.title, self.commands) = (title, commands) }
}

/// The commands of this module, by group.
package enum Commands {
    package static let nodes: [any Command.Type] = [
        InitCommand.self, ClusterCommand.self, MembersCommand.self, MembersRemoveCommand.self, HealthCommand.self,
        UsageCommand.self, UpgradeStatusCommand.self, UpgradeFinishCommand.self,
        DemoCommand.self,
    ]
    package static let events: [any Command.Type] = [
        EmitCommand.self, EventsCommand.self, WatchCommand.self, SignalsCommand.self, GroupsCommand.self,
    ]
    package static let retention: [any Command.Type] = [
        RetentionListCommand.self, RetentionSetCommand.self, RetentionRemoveCommand.self, RetentionPurgeCommand.self,
        RetentionEraseCommand.self,
    ]
    package static let agents: [any Command.Type] = [
        AgentsCommand.self, PromptAgentsCommand.self, MessagesCommand.self, ChatsCommand.self, ContextCommand.self,
        TasksCommand.self,
        TasksRetryCommand.self, TasksDeleteCommand.self, ApprovalsCommand.self,
        WorkflowCommand.self, ExecutionCommand.self, ExecutionCancelCommand.self, ExecutionPauseCommand.self,
        ExecutionResumeCommand.self, ExecutionRetryCommand.self, ExecutionForkCommand.self,
        ExecutionDeleteCommand.self, LogsCommand.self, CostsCommand.self, BudgetsCommand.self,
        BudgetsReleaseCommand.self,
    ]
    package static let blobs: [any Command.Type] = [
        BlobPutCommand.self, BlobGetCommand.self, BlobListCommand.self, BlobDeleteCommand.self,
    ]
    package static let daemons: [any Command.Type] = [
        RunCommand.self, LLMCommand.self, MCPCommand.self, BridgeCommand.self, ForwardCommand.self,
    ]
    package static let access: [any Command.Type] = [
        TokenCreateCommand.self, TokenListCommand.self, TokenRenewCommand.self, TokenRevokeCommand.self,
        RoleSetCommand.self,
        RoleListCommand.self, RoleRemoveCommand.self, CanCommand.self, TenantCreateCommand.self,
        TenantListCommand.self, TenantCapCommand.self, TenantRemoveCommand.self, LoginCommand.self,
        EnvironmentCommand.self,
    ]
    package static let keys: [any Command.Type] = [
        KeyListCommand.self, KeyRotateCommand.self, KeyDropCommand.self, KeyShowCommand.self,
        KeyFingerprintCommand.self,
    ]
    package static let data: [any Command.Type] = [DataImportCommand.self]
    package static let benchmarks: [any Command.Type] = [
        BenchPostCommand.self, BenchFanoutCommand.self, BenchExecutionsCommand.self,
    ]
}
