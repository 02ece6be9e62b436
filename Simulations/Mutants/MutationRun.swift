/// `simulate mutants`: mutation testing for the checkers. It applies one deliberate bug at a time to a copy of the
/// sources, builds the simulator, runs the mutant's scenario, and records the result on the `ResultsPage`.
struct MutationRun {
    enum Verdict {
        case caught(seed: UInt64, invariant: String)
        case crashed(signal: Int32)
        case notCaught(runs: Int)
        /// The mutant could not be built or run. That includes a timeout, which a slow machine can cause too.
        case unusable(String)
    }

    /// All mutants, sorted by name.
    private let all: [Mutant]
    /// The mutants to test, sorted by file, so that consecutive ones need little recompilation.
    private let selected: [Mutant]

    /// The directory for the mutated copy of the sources, relative to the root of the repository.
    private static let place = ".build/mutants"
    /// The seconds without a completed run after which a sweep counts as hung.
    private static let timeoutLimit: Int32 = 300
    /// The corresponding limit for builds, which print nothing while a module compiles.
    private static let buildTimeout: Int32 = 900

    /// Selects a slice of the named mutants, or of all if `names` is empty. Throws if any of them no longer matches the
    /// sources, so that this does not appear only after an hour of building.
    init(names: [String], slice: MutantSlice) throws(Mutant.Problem) {
        let all = try MutationRun.load()
        if let unknown = names.first(where: { name in !all.contains { $0.name == name } }) {
            throw Mutant.Problem(text: "there is no mutant \"\(unknown)\" in \(Mutant.directory)")
        }
        let named = all.filter { names.isEmpty || names.contains($0.name) }
        self.all = all
        selected = slice.items(of: named.sorted { ($0.file, $0.name) < ($1.file, $1.name) })
        var outdated: [String] = []
        for mutant in selected {
            do { _ = try mutant.applied(to: Terminal.text(of: mutant.file) ?? "") } catch {
                outdated.append(error.text)
            }
        }
        guard outdated.isEmpty else { throw Mutant.Problem(text: outdated.joined(separator: "\n")) }
    }

    private static func load() throws(Mutant.Problem) -> [Mutant] {
        guard let files = Subprocess.names(in: Mutant.directory)?.filter({ $0.hasSuffix(".txt") }), !files.isEmpty
        else {
            throw Mutant.Problem(text: "no mutants in \(Mutant.directory); run this from the root of the repository")
        }
        var mutants: [Mutant] = []
        for file in files {
            let text = Terminal.text(of: "\(Mutant.directory)/\(file)") ?? ""
            mutants.append(try Mutant(name: String(file.dropLast(4)), text: text))
        }
        return mutants.sorted { $0.name < $1.name }
    }

    /// Tests each selected mutant with the pinned seeds of its scenario, and up to `seeds` others. Returns true if all
    /// were caught.
    func run(seeds: UInt64, jobs: Int) throws(Mutant.Problem) -> Bool {
        let commit = MutationRun.commit()
        try copySources()
        var page = ResultsPage(text: Terminal.text(of: ResultsPage.path) ?? "")
        var caught = 0
        for mutant in selected {
            let verdict = try attempt(mutant, seeds: seeds, jobs: jobs)
            Terminal.say("\(mutant.name) (\(mutant.scenario)): \(MutationRun.words(verdict))")
            switch verdict {
            case .caught, .crashed: caught += 1
            case .notCaught, .unusable: break
            }
            // Write after each mutant, so that an interrupted run keeps its results.
            page.record(verdict, of: mutant, commit: commit)
            guard Terminal.write(page.text(for: all), to: ResultsPage.path) else {
                throw Mutant.Problem(text: "cannot write \(ResultsPage.path)")
            }
        }
        Terminal.say("\(caught) of \(selected.count) mutants caught")
        return caught == selected.count
    }

    /// The commit that is checked out.
    private static func commit() -> String {
        var hash = ""
        let end = Subprocess.run(["git", "rev-parse", "--short", "HEAD"], in: ".", silence: 60) { hash = $0 }
        return end == .exited(0) ? hash : "an unknown commit"
    }

    /// Copies the sources, but keeps the previous build directory so that the build is incremental.
    private func copySources() throws(Mutant.Problem) {
        let (place, inputs) = (MutationRun.place, "Clients Package.swift Packaging Simulations Sources Tests")
        let script = "mkdir -p \(place) && (cd \(place) && rm -rf \(inputs)) && cp -Rp \(inputs) \(place)"
        var last = ""
        let end = Subprocess.run(["sh", "-c", script], in: ".", silence: 60) { last = $0 }
        guard end == .exited(0) else { throw Mutant.Problem(text: "cannot copy the sources: \(last)") }
    }

    private func attempt(_ mutant: Mutant, seeds: UInt64, jobs: Int) throws(Mutant.Problem) -> Verdict {
        let path = "\(MutationRun.place)/\(mutant.file)"
        let whole = Terminal.text(of: path) ?? ""
        guard Terminal.write(try mutant.applied(to: whole), to: path) else { return .unusable("cannot write \(path)") }
        let verdict = build().map { .unusable($0) } ?? sweep(mutant.scenario, seeds: seeds, jobs: jobs)
        guard Terminal.write(whole, to: path) else { throw Mutant.Problem(text: "cannot restore \(path)") }
        return verdict
    }

    /// Builds the mutated simulator. Returns the first error, or nil on success.
    ///
    /// Most mutants fail their first run. A debug build recompiles only the edited file, which saves more time than
    /// optimised runs would.
    private func build() -> String? {
        var errors: [String] = []
        // With SWIFTPM_BUILD_DIR, the mutant would replace the build of the real sources.
        let environment = ["env", "-u", "SWIFTPM_BUILD_DIR", "BUILD_INCREMENTAL=1", "BUILD_OPTIMISED=1"]
        let words = environment + ["swift", "build", "--product", "simulate"]
        let end = Subprocess.run(words, in: MutationRun.place, silence: MutationRun.buildTimeout) { line in
            if line.contains("error:") { errors.append(line) }
        }
        return end == .exited(0) ? nil : "does not build: \(errors.first ?? "\(end.map { "\($0)" } ?? "no shell")")"
    }

    private func sweep(_ scenario: String, seeds: UInt64, jobs: Int) -> Verdict {
        var passed = 0
        var broken: Sweep.Line?
        var last = ""
        let words = [
            ".build/debug/simulate", "sweep", "--first", "--pinned", "--scenario", scenario, "--seeds", "\(seeds)",
            "--jobs", "\(jobs)",
        ]
        let end = Subprocess.run(words, in: MutationRun.place, silence: MutationRun.timeoutLimit, isBounded: true) {
            line in
            switch Sweep.Line(line) {
            case .passed(let count)?: passed = count
            case .broken?: broken = Sweep.Line(line)
            case nil: if last.isEmpty { last = line }
            }
        }
        if case .broken(_, _, let seed, let invariant, _)? = broken { return .caught(seed: seed, invariant: invariant) }
        switch end {
        case .exited(0)?: return .notCaught(runs: passed)
        case .exited(let code)?: return .unusable("the sweep ended with \(code): \(last)")
        case .signalled(let signal)? where Subprocess.crashSignals.contains(signal): return .crashed(signal: signal)
        case .signalled(let signal)?: return .unusable("the sweep was ended by signal \(signal)")
        case .hung?: return .unusable("no run ended within \(MutationRun.timeoutLimit) s")
        case nil: return .unusable("the sweep could not be started")
        }
    }

    private static func words(_ verdict: Verdict) -> String {
        switch verdict {
        case .caught(let seed, let invariant): "caught with seed \(seed) by: \(invariant)"
        case .crashed(let signal): "caught: the node crashed (signal \(signal))"
        case .notCaught(let runs): "NOT CAUGHT in \(runs) runs"
        case .unusable(let why): "UNUSABLE: \(why)"
        }
    }
}
