import CRDT
import Engine
import JSON
import ServiceKit

/// A manager's pause, which belongs to the name of a schedule.
///
/// The field `paused` belongs to the owner (`Ownership`). It is deleted with the schedule, and the owner can overwrite it on
/// the other side of a partition. Only managers change the hold, and a schedule is paused for as long as its name has one.
enum ScheduleHold {
    /// How long it is kept after the owner has deleted the schedule.
    static let keptMs: UInt64 = 30 * 86_400_000
    /// Its value is the workflow that the schedule ran. Otherwise the owner could switch to a workflow that it manages.
    private static let field = Stored(.schedule, "hold", .anyName)

    /// The workflow whose managers may end the hold on a name; nil if there is no hold.
    static func workflow(of schedule: Name, _ tx: borrowing Transaction) throws(NodeError) -> Name? {
        try field.value(of: schedule, tx)
    }

    /// The changes that go with a change of the pause.
    static func changes(from old: Pause, to new: Pause, for workflow: Name) -> [DocumentMap.Change] {
        if new == .byManager { return [field.set(workflow)] }
        return old == .byManager ? [field.unset] : []
    }

    /// The hold for a manager's pause that release 0.3.0 has stored without one.
    static func adopting(pauseOf schedule: Schedule) -> DocumentMap.Change { field.set(schedule.workflow) }
}
