/// One chat id that two teams of agents try to create, with the admissions that they have requested.
///
/// The teams have no agent in common, and only their agents write. So the sender of a message shows to which of the two
/// chats it belongs, whatever the nodes call them. Visitors only read: they try to join, or a creator invites them.
final class ContestedChat {
    /// The agents of each team. The first one creates the chat.
    static let teams = [["red-owner", "red-member"], ["blue-owner", "blue-member"]]
    static let visitors = ["visitor-0", "visitor-1"]

    struct Creation {
        let isOpen: Bool
        /// The visitors that the creator has tried to add.
        var invited: Set<String> = []
        var acknowledgements: [Acknowledgement] = []
        /// The acknowledged messages of the team, by their content.
        var messages: [(content: String, source: Acknowledgement)] = []
    }

    let id: String
    /// The creation of each team.
    var creations: [Creation]
    /// The visitors that have tried to join.
    var applicants: Set<String> = []
    /// For each agent that has got 409 for `id`: the new id in that response.
    var newIDs: [String: String] = [:]

    init(id: String, areOpen: [Bool]) { (self.id, creations) = (id, areOpen.map { Creation(isOpen: $0) }) }

    static func team(of agent: String?) -> Int? { teams.firstIndex { $0.contains(agent ?? "") } }

    /// The body of a team's request to create the chat.
    func body(of team: Int) -> String {
        #"{"id":"\#(id)","participants":\#(Self.teams[team]),"join":"\#(creations[team].isOpen ? "open" : "invite")"}"#
    }

    /// Two open groups are one chat, because anybody could have joined either.
    var mayMerge: Bool { creations.allSatisfy(\.isOpen) }

    /// The agents that the chat of a team may have admitted.
    func admitted(by team: Int) -> Set<String> {
        let own = (mayMerge ? [0, 1] : [team]).flatMap { Self.teams[$0] + creations[$0].invited }
        return Set(own).union(creations[team].isOpen ? applicants : [])
    }

    /// Checks a message that an agent has got from the history, the feed or its connection.
    func check(message: JSON, readBy agent: String) throws(Violation) {
        guard let team = Self.team(of: message["from"]?.text), admitted(by: team).contains(agent) else {
            throw Violation(
                "no agent reads a message of a chat that has not admitted it", "\(agent) in \(id): \(message)")
        }
    }

    /// Checks the members and roles in a response that shows a chat.
    func check(chat: JSON) throws(Violation) {
        guard let team = Self.team(of: chat["created_by"]?.text), case .object(let roles)? = chat["access_rights"],
            admitted(by: team).isSuperset(of: roles.keys),
            roles.filter({ $0.value != .string("member") }) == [Self.teams[team][0]: .string("owner")]
        else { throw Violation("no agent has a role that its chat has not given it", "\(id): \(chat)") }
    }
}
