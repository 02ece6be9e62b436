import JSON

/// What a member of a chat may do (docs/guides/chats.md has the table). A higher role has all rights of the lower ones.
enum ChatRole: String, CaseIterable, Comparable, JSONRepresentable {
    case guest, member, admin, owner

    static let jsonType = JSONType<Self>.choice.named("ChatRole")

    static func < (a: Self, b: Self) -> Bool {
        (allCases.firstIndex(of: a) ?? 0) < (allCases.firstIndex(of: b) ?? 0)
    }

    /// Whether it has a right in a chat that is joined like this.
    func may(_ action: ChatAction, join: ChatJoin) -> Bool {
        switch action {
        case .read, .write: true
        case .invite: self >= (join == .open ? .member : .admin)
        case .remove, .setRole, .edit, .seeRemoved: self >= .admin
        case .delete, .handOver: self == .owner
        }
    }
}

/// Something that needs a right in a chat.
enum ChatAction: Sendable {
    case read, write, invite, remove
    /// Give a member another role, up to admin.
    case setRole
    /// Change the topic, and who may join.
    case edit
    case delete
    /// Make another member the owner.
    case handOver
    /// See messages that agents sent after they had been removed.
    case seeRemoved

    /// In words, behind "may not".
    var phrase: String {
        switch self {
        case .read: "read there"
        case .write: "write there"
        case .invite: "bring in others"
        case .remove: "remove members"
        case .setRole: "change roles"
        case .edit: "change the chat"
        case .delete: "delete the chat"
        case .handOver: "make somebody else the owner"
        case .seeRemoved: "see messages of removed members"
        }
    }
}

/// Who may join a chat without being brought in.
enum ChatJoin: String, CaseIterable {
    /// Any agent; and members may bring in others.
    case open
    /// Nobody; admins bring in members.
    case invite
}

/// What kind of chat it is.
enum ChatType: String, CaseIterable {
    /// Between two agents.
    case `private`
    case group
}
