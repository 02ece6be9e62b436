import JSON

/// A member's role (docs/reference/chats.md lists the permissions). A higher role has all permissions of the lower
/// ones.
enum ChatRole: String, CaseIterable, Comparable, JSONRepresentable {
    case guest, member, admin, owner

    static let jsonType = JSONType<Self>.choice.named("ChatRole")

    static func < (a: Self, b: Self) -> Bool {
        (allCases.firstIndex(of: a) ?? 0) < (allCases.firstIndex(of: b) ?? 0)
    }

    /// Whether this role permits an action in a chat with the given join policy.
    func may(_ action: ChatAction, join: ChatJoin) -> Bool {
        switch action {
        case .read, .write: true
        case .invite: self >= (join == .open ? .member : .admin)
        case .remove, .setRole, .edit, .seeRemoved: self >= .admin
        case .delete, .handOver: self == .owner
        }
    }
}

/// An action that requires a permission in a chat. Its raw value follows "may not" in error messages.
enum ChatAction: String, Sendable {
    case read = "read messages"
    case write = "send messages"
    case invite = "add members"
    case remove = "remove members"
    /// Change a member's role to any role except owner.
    case setRole = "change roles"
    /// Change the topic and the join policy.
    case edit = "change the chat"
    case delete = "delete the chat"
    case handOver = "transfer ownership"
    /// See messages that agents sent after they had been removed.
    case seeRemoved = "see messages of removed members"
}

/// A chat's join policy.
enum ChatJoin: String, CaseIterable {
    /// Any agent may join, and members may add others.
    case open
    /// Agents cannot join on their own. Admins add members.
    case invite
}

enum ChatType: String, CaseIterable {
    /// A chat between exactly two agents.
    case `private`
    case group
}
