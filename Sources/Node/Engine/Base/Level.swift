/// How much of a limit is in use.
package struct Level: Equatable, Sendable {
    /// A stable name in snake case, for metrics and reports.
    package let name: String
    package let used: Int
    package let limit: Int
    private let action: String
    private let canBeRaised: Bool

    /// - Parameter canBeRaised: Whether `--limit` accepts a larger value for this name.
    package init(name: String, used: Int, limit: Int, remedy: String, canBeRaised: Bool = false) {
        (self.name, self.used, self.limit, action, self.canBeRaised) = (name, used, limit, remedy, canBeRaised)
    }

    /// An instruction that makes room, such as "delete some with DELETE /api/chats/{id}". It is built on demand, because
    /// an idle node reads all levels every second.
    package var remedy: String {
        canBeRaised ? "\(action), or start the nodes with a larger --limit \(name)=COUNT" : action
    }
}
