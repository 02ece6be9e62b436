import CRDT
import Gossip
import JSON

extension Readings {
    /// The measurements of one core, given the levels of the quotas and the services.
    package init(levels: [Level], _ engine: borrowing Engine) {
        self.init()
        (tenant, self.levels) = (engine.kernel.settings.tenant, levels)
        (nearShare, atShare) = (engine.quotas.nearShare, engine.quotas.atShare)
        if let level = engine.kernel.wal?.level { self.levels.append(level) }
        disk = engine.kernel.diskBudget.map { ($0.space.freeBytes, $0.space.capacity) }
        guard !engine.kernel.isLeaving else { return }
        conditions = [
            HealthWarning.voterWarning(engine.kernel), HealthWarning.majorityWarning(engine.kernel),
            engine.store.historyWarning(engine.history, engine.kernel), HealthWarning.addressWarning(engine.kernel),
            HealthWarning.peerWarning(engine.kernel), engine.systemTime.warning(engine.kernel),
        ].compactMap { $0 }
    }
}
