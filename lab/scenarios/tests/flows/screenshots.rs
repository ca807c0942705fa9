//! Takes screenshots of the web UI for review and for the README, and measures how quickly the page responds.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::browser::{Browser, Ui};
use crate::mock_agent::{MockAgent, large_cluster};
use crate::page::assert_no_overlap;
use crate::suggestions::demo;

const MAX_RESPONSE: Duration = Duration::from_secs(1);

/// Also writes a screenshot of each view to `target/screenshots`.
#[test]
#[ignore = "measures time: cargo xtask soak"]
fn the_page_responds_within_a_second() {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("screenshots");
    std::fs::create_dir_all(&directory).unwrap();
    let (lab, agent) = (demo(&[]), MockAgent::start(large_cluster()));
    let (small, large) = (Ui::start(&["--lab", lab.name()]), Ui::start(&["--socket", &agent.socket()]));
    let mut browser = Browser::start();
    // The page shows a notice while it has less than a minute of data.
    std::thread::sleep(Duration::from_secs(60));
    // Load the page once first, so that the browser's startup time is not measured.
    browser.open(&small.url);
    browser.wait_for("all('.box').length");
    let views = [
        ("demo", Some(&small), "", "all('.box').length === 11"),
        ("demo-explained", None, ".edge.denied .stop", "all('#details pre').length"),
        ("demo-nodes", None, "[data-view=nodes]", "all('.node').length === 3"),
        ("large", Some(&large), "", "all('.box').length === 50"),
        (
            "large-namespace",
            None,
            "[data-namespace=alerts]",
            "texts('#flows tbody tr').every((row) => row.includes('alerts/'))",
        ),
    ];
    for (theme, (width, height)) in
        ["light", "dark"].into_iter().flat_map(|theme| [(theme, (1280, 900)), (theme, (1920, 1080))])
    {
        browser.prefer(theme);
        browser.resize(width, height);
        for (name, ui, target, is_shown) in views {
            let start = Instant::now();
            match ui {
                Some(ui) => browser.open(&ui.url),
                None => browser.click(target),
            }
            browser.wait_for(is_shown);
            browser.eval("new Promise((resolve) => requestAnimationFrame(() => setTimeout(resolve)))");
            let elapsed = start.elapsed();
            println!("{name}, {theme}, {width} pixels: {} ms", elapsed.as_millis());
            browser.move_mouse_away();
            browser.screenshot(&directory.join(format!("{name}-{theme}-{width}.png")));
            assert_no_overlap(&mut browser);
            assert!(elapsed < MAX_RESPONSE);
        }
    }
}
