/// How much of a limit is in use.
package struct Level: Equatable, Sendable {
    /// A stable name in snake case, for metrics and reports.
    package let name: String
    package let used: Int
    package let limit: Int
    /// An instruction that makes room, such as "delete some with DELETE /api/chats/{id}".
    package let remedy: String

    package init(name: String, used: Int, limit: Int, remedy: String) {
        (self.name, self.used, self.limit, self.remedy) = (name, used, limit, remedy)
    }
}
