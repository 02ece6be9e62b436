import CRDT
import Chats
import Engine
import JSON
import ServiceKit
import Work

extension Agents {
    /// An exported agent has a field with its role for each of its chats, because retiring ends those memberships.
    private static let chatPrefix = "chat/"
    /// For each of those chats: its `ChatCreation`.
    private static let creations = Table(.agent, "chat-creation", ChatCreation.jsonType)

    package static let exports: [ExportRule] = [
        .entries(.capability),
        ExportRule(.agent) { document, options, tx in
            // An agent's heartbeats went to the cluster that has exported it, and say nothing about this one.
            let agent = document.filter {
                !$0.name.hasPrefix(chatPrefix) && !$0.name.hasPrefix(creations.prefix)
                    && $0.name != AgentField.beating.name()
            }
            let times = [AgentField.registered, .heartbeat, .beating, .lastSeen, .updated].map { $0.name() }
            for field in agent.contents where times.contains(field.name) && field.name != AgentField.updated.name() {
                _ = try JSONType<UInt64>.moment.read(stored: field.value, at: field.name)
            }
            let exported = try creations.entries(in: document.stored)
            let unchanged = Set(exported.filter { $0.value.chat($0.key, in: tx.documents) != nil }.map(\.key))
            var left: [(chat: Name, role: ExportedDocument.Field)] = []
            for field in document.contents {
                guard let chat = field.name.dropping(prefix: chatPrefix).map({ Name($0) }) else { continue }
                if unchanged.contains(chat), try Chats.hasRetired(agent.key, from: chat, tx) {
                    left.append((chat, field))
                }
            }
            let rejoin: ImportDecision.Write = { tx in
                for (chat, role) in left {
                    try tx.with(Chats.self) {
                        try $0.reinstate(agent.key, in: chat, as: role, overwriting: options.overwrites, &$1)
                    }
                }
            }
            let ignored = times + [AgentField.connected.name()]
            let (exists, isSame) = (tx.documents.exists(agent.name), agent.isStored(tx, ignoring: ignored.contains))
            // The agent's program may have registered it again since it retired.
            if exists, isSame, !left.isEmpty { return .write(rejoin) }
            return options.decide(exists: exists, isSame: isSame) { tx in
                try agent.replace(&tx)
                try rejoin(&tx)
            }
        }.with {
            $0.selectedWith = { DocumentKind.prompt.name($0) }
            $0.prepare = { documents in
                let roles = Chats.roles(in: documents)
                return { agent in
                    var agent = agent
                    for (chat, creation, role) in roles[agent.key] ?? [] {
                        var field = ExportedDocument.Field(role)
                        field.name = chatPrefix + chat.text
                        agent.contents.append(field)
                        guard let creation else { continue }
                        (field.name, field.value) = (creations[chat].name, creation.encoded())
                        agent.contents.append(field)
                    }
                    return [agent]
                }
            }
        },
        ExportRule.whole(.prompt) { _ = try Prompt.stored.value(in: $0.stored) }
            .with { $0.selectedWith = { DocumentKind.agent.name($0) } },
        ExportRule.exportOnly(.attention, .work).part(of: .agent),
        ExportRule.exportOnly(.reputation, .credits).with { $0.selectedWith = { DocumentKind.agent.name($0) } },
    ]
}
