import Engine
import JSON
import Kit

/// The one list of services. `Package.swift` imports their modules into this one.
enum Services {
    /// In the order in which they follow the log and appear in the API reference. A service comes after those it uses.
    static let all: [any Service.Type] = [
        Access.self,
        Quarantine.self,
        Events.self,
        SoormaEvents.self,
        Queues.self,
        SoormaIdentity.self,
        Replies.self,
        Console.self,
        Mailboxes.self,
        Subjects.self,
        Agents.self,
        Attention.self,
        Registry.self,
        Chats.self,
        Turns.self,
        Tasks.self,
        Accounts.self,
        Votes.self,
        Spending.self,
        Workflows.self,
        Aethermind.self,
        Contexts.self,
        Graph.self,
        Batch.self,
        SoormaRegistry.self,
        SoormaMemory.self,
        SoormaPlans.self,
        SoormaTracker.self,
        MCP.self,
        A2A.self,
    ]

    /// The routes that no service handles.
    static var coreRoutes: [(Operation, Endpoint.Target)] { NodeCore.statusRoutes + ServerRoute.all }
}
