import API
import Access
import Accounts
import Agents
import Batch
import Chats
import Console
import Context
import Engine
import Events
import Graph
import Mailboxes
import Quarantine
import Queues
import Replies
import SoormaEvents
import SoormaIdentity
import SoormaMemory
import SoormaRegistry
import SoormaTracker
import Spending
import Tasks
import Votes
import Workflows

extension NodeCore {
    /// The routes of all services, in the order in which the reference shows them.
    package static let routes: [Endpoint<AnyRequest>] = [
        all(Events.routes, AnyRequest.events),
        all(Graph.routes, AnyRequest.graph),
        all(Replies.routes, AnyRequest.replies),
        all(Queues.routes, AnyRequest.queues), all(Mailboxes.routes, AnyRequest.mailboxes),
        all(Agents.routes, AnyRequest.agents), all(Attention.routes, AnyRequest.attention),
        all(Chats.routes, AnyRequest.chats), all(Turns.routes, AnyRequest.turns), all(Tasks.routes, AnyRequest.tasks),
        all(Accounts.routes, AnyRequest.accounts), all(Votes.routes, AnyRequest.votes),
        all(Spending.routes, AnyRequest.spending), all(Workflows.routes, AnyRequest.workflows),
        all(Contexts.routes, AnyRequest.context), all(Batch.routes, AnyRequest.batch),
        all(SoormaEvents.routes, AnyRequest.soormaEvents), all(SoormaIdentity.routes, AnyRequest.soormaIdentity),
        all(SoormaRegistry.routes, AnyRequest.soormaRegistry), all(SoormaMemory.routes, AnyRequest.soormaMemory),
        all(SoormaTracker.routes, AnyRequest.soormaTracker), all(Access.routes, AnyRequest.access),
        all(StatusRequest.routes, AnyRequest.status), all(Quarantine.routes, AnyRequest.quarantine),
        all(Console.routes, AnyRequest.console),
    ].flatMap(\.self)

    /// The schemas that the routes name.
    package static let schemas: [NamedSchema] = [
        [
            NamedSchema(
                name: "Error", schema: .object([.required("message", .text(), "What is wrong, and what to do.")]))
        ],
        Events.schemas, Console.schemas, Graph.schemas, Replies.schemas, Queues.schemas,
        Mailboxes.schemas, Agents.schemas,
        Attention.schemas, Chats.schemas, Turns.schemas, Tasks.schemas, Accounts.schemas, Votes.schemas,
        Spending.schemas, Workflows.schemas,
        Contexts.schemas,
        Batch.schemas,
        SoormaEvents.schemas,
        SoormaRegistry.schemas, SoormaMemory.schemas, SoormaTracker.schemas, Access.schemas, StatusRequest.schemas,
    ].flatMap(\.self)

    private static func all<Request>(
        _ routes: [Endpoint<Request>], _ wrap: @escaping @Sendable (Request) -> AnyRequest
    ) -> [Endpoint<AnyRequest>] { routes.map { $0.map(wrap) } }
}
