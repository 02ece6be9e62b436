import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Scheduled runs of workflows.
extension Workflows {
    static let scheduleRoutes: [Route<Self>] = [
        Route(.get, "/api/schedules", "List the schedules", tag: tag, needs: [.use(.task)]) {
            (service: inout Self, page: Page<Name>, tx) in
            try service.schedules.list(schedules: page, &service.executions, tx)
        },
        Route(
            .put, "/api/schedules/{name}", "Run a workflow on a schedule",
            about:
                "Each run has an id derived from the schedule's name, its version and the time, so it starts only once "
                + "even after a partition.",
            tag: tag, needs: [.define()],
            statuses: [
                201: "The schedule is new.", 200: "The schedule is changed.", 404: "There is no such workflow.",
                409: "`paused` differs from the current value.",
                507: "The limit of schedules is reached.",
            ], audit: .byHandler(["schedule.created", "schedule.changed"])
        ) { (service: inout Self, request: Schedules.NamedSchedule, tx) in
            try service.schedules.set(request, &service.executions, &tx)
        }
        .example(#"{"workflow":"builders","cron":"0 8 * * *"}"#),
        Route(
            .get, "/api/schedules/{name}", "Read a schedule", tag: tag, needs: [.use(.task)], statuses: [404: unknown]
        ) {
            (service: inout Self, request: ByName, tx) -> Response<Schedules.NamedSchedule> in
            let schedule = try Schedules.schedule(request.name, tx)
            try Schedules.checkMayRead(schedule, tx)
            return .ok(try service.schedules.view(of: schedule, named: request.name, &service.executions, tx))
        },
        Route(
            .delete, "/api/schedules/{name}", "Delete a schedule", tag: tag, needs: [.define()], traits: .end,
            statuses: [404: unknown], audit: .byHandler(["schedule.deleted"])
        ) { (_, request: ByName, tx) -> Response<NoContent> in
            .noContent(stamp: try Schedules.delete(schedule: request.name, &tx))
        },
        Route(
            .get, "/api/schedules/{name}/times", "List the next run times of a schedule",
            about: "Also works for a paused schedule.",
            tag: tag, needs: [.use(.task)], statuses: [404: unknown]
        ) {
            (_, query: Schedules.TimesQuery, tx) -> Response<Schedules.Times> in
            let schedule = try Schedules.schedule(query.name, tx)
            try Schedules.checkMayRead(schedule, tx)
            guard schedule.zone != nil else { throw Schedules.unknownZone(schedule.zoneName) }
            let times = sequence(first: max(query.startMs ?? tx.nowMs, 1) - 1, next: schedule.next).dropFirst().prefix(
                query.count)
            tx.meter.charge(steps: 500 * query.count)
            return .ok(Schedules.Times(times: times.filter { $0 < Schedules.TimesQuery.endMs }))
        },
        pausing(true, "pause", "Pause a schedule"),
        pausing(false, "resume", "Resume a schedule, skipping missed runs"),
    ]

    private static func pausing(_ isPaused: Bool, _ verb: String, _ summary: String) -> Route<Self> {
        Route(
            .post, "/api/schedules/{name}/\(verb)", summary, tag: tag, needs: [.define()], traits: .end,
            statuses: [404: unknown], audit: .byHandler([isPaused ? "schedule.paused" : "schedule.resumed"])
        ) {
            (service: inout Self, request: ByName, tx) -> Response<Schedules.NamedSchedule> in
            let old = try Schedules.schedule(request.name, tx)
            try tx.check(.use, .task, old.workflow)
            try old.owner.checkMayChange("schedule \(request.name.shown)", for: old.workflow, tx)
            let workflow = try ScheduleHold.workflow(of: request.name, tx) ?? old.workflow
            let pause = try old.pause.changed(toPaused: isPaused, "schedule \(request.name.shown)", for: workflow, tx)
            // From now on, the caller decides about it.
            if try Schedules.pausedByRestore[request.name].value(of: RestorePause.key, tx) != nil {
                try tx.put(RestorePause.document, [Schedules.pausedByRestore[request.name].unset])
            }
            let stamp = old.pause == pause ? nil : try Schedules.set(pause, of: request.name, old, for: workflow, &tx)
            return .ok(
                try service.schedules.view(
                    of: Schedules.schedule(request.name, tx), named: request.name, &service.executions, tx),
                stamp: stamp)
        }
    }
}
