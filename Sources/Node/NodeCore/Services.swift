import Engine
import JSON
import ServiceKit

/// The list of all services. `Package.swift` imports their modules into this one.
enum Services {
    /// Services follow the log and appear in the API reference in this order. Each must come after those that it uses.
    static let all: [ServiceType] = [
        Access.self,
        Quarantine.self,
        Imports.self,
        Events.self,
        Signals.self, Rankings.self,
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
        IDReservations.self,
        Chats.self,
        ChatRenames.self, ChatRepairs.self,
        Turns.self,
        Accounts.self,
        Votes.self,
        Spending.self,
        Permits.self,
        TaskBoard.self,
        Workflows.self,
        // It assigns the steps that `Workflows` has offered in the same turn.
        Tasks.self,
        Models.self,
        Aethermind.self,
        Contexts.self,
        Blobs.self,
        Graph.self,
        Batch.self,
        Conversations.self,
        Retention.self, WorkErasures.self, ValueErasures<DeletedValues>.self, ValueErasures<DeletedChats>.self,
        SoormaRegistry.self,
        SoormaMemory.self,
        SoormaPlans.self,
        SoormaTracker.self,
        MCP.self,
        A2A.self,
        CloudEvents.self,
    ]

    /// The routes that no service handles.
    static var coreRoutes: [(Operation, Endpoint.Target)] { NodeCore.statusRoutes + ServerRoute.all }
}
