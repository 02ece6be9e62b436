/// The commands of this module, in the order of the help.
package enum Commands {
    package static var clients: [any Command.Type] {
        [
            ClusterCommand.self, MembersCommand.self, MembersRemoveCommand.self, EmitCommand.self, SignalsCommand.self,
            EventsCommand.self, WatchCommand.self, AgentsCommand.self, ChatsCommand.self, TasksCommand.self,
            WorkflowCommand.self,
            ExecutionCommand.self, RunCommand.self, LLMCommand.self, MCPCommand.self, BridgeCommand.self,
            GroupsCommand.self, ContextCommand.self, MessagesCommand.self, HealthCommand.self, DemoCommand.self,
            TokenCreateCommand.self, TokenListCommand.self, TokenRevokeCommand.self, RoleSetCommand.self,
            RoleListCommand.self, RoleRemoveCommand.self, CanCommand.self, TenantCreateCommand.self,
            TenantListCommand.self, TenantRemoveCommand.self, CertificateCommand.self, LoginCommand.self,
            EnvironmentCommand.self, KeyListCommand.self, KeyRotateCommand.self,
            KeyDropCommand.self, KeyShowCommand.self,
        ]
    }
    package static var benchmarks: [any Command.Type] {
        [BenchPostCommand.self, BenchFanoutCommand.self, BenchExecutionsCommand.self]
    }
}
