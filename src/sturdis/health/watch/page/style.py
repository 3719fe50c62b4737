"""The page's CSS, and the Content-Security-Policy that allows only this style sheet."""

import base64
import hashlib

from sturdis.text import pages

STYLE = (
    pages.STYLE
    + """
body { font-size: 14px; margin-top: 1.5rem; overflow-wrap: anywhere; }
h1 { font-size: 1.35rem; margin: 0; } h2 { font-size: 1rem; margin: 0; }
h3 { font-size: inherit; margin: 0; } p { margin: .3rem 0; } section { margin-top: 1.6rem; }
a { color: var(--one); text-decoration: none; } a:hover { text-decoration: underline; }
.critical { --mark: var(--bad); } .serious { --mark: var(--doubt); } .minor { --mark: var(--dim); }
.well { --mark: var(--two); } .gap { --mark: var(--dim); }
h1::before { content: ""; display: inline-block; width: .7rem; height: .7rem; border-radius: 50%;
  background: var(--mark); margin-right: .55rem; }
.bar { display: flex; flex-wrap: wrap; gap: .3rem 1rem; align-items: baseline;
  justify-content: space-between; margin-bottom: .4rem; }
nav a { padding: .3rem .7rem; border-radius: 5px; color: var(--dim); }
nav a[aria-current] { background: var(--tint); color: var(--ink); font-weight: 600; }
input { font: inherit; color: inherit; background: none; border: 1px solid var(--line);
  border-radius: 5px; padding: .2rem .5rem; }
.tag { color: var(--mark); font-size: 12px; font-weight: 600; }
article { border: 1px solid var(--line); border-left: 3px solid var(--mark); border-radius: 5px;
  padding: .6rem .9rem; margin: .6rem 0; }
dl { display: grid; grid-template-columns: 2.6rem minmax(0, 1fr); gap: .2rem .5rem; margin: 0; }
dt, summary { color: var(--dim); } dd { margin: 0; white-space: pre-wrap; }
summary { cursor: pointer; margin: .3rem 0; } article details h3 { margin-top: .5rem; }
code { background: var(--tint); border: 1px solid var(--line); border-radius: 4px;
  padding: 0 .4rem; display: inline-block; -webkit-user-select: all; user-select: all; }
.facts th { color: var(--dim); font-weight: normal; } .facts { width: 100%; }
.facts th { width: 6rem; } small { font-size: 12px; color: var(--dim); font-weight: normal; }
.queue { display: grid; grid-template-columns: 1.2fr repeat(5, 1fr); gap: .4rem 1.1rem;
  border-top: 1px solid var(--line); padding: .55rem 0; }
.queue > * { min-width: 0; } .queue .tag { display: block; font-weight: normal; }
.queue p { margin: 0; font-size: 12px; } .failed { color: var(--doubt); }
.jobs { width: 100%; } .jobs th { color: var(--dim); font-size: 12px; font-weight: normal; }
.jobs .n { width: 13%; padding: .2rem 0 .2rem .7rem; overflow-wrap: normal; }
.jobs td.n { white-space: nowrap; } .jobs small { margin-left: .4rem; }
figure { margin: 0; display: flex; flex-direction: column; justify-content: space-between; }
section > figure { margin-top: .7rem; } svg { display: block; }
figcaption { font-variant-numeric: tabular-nums; display: flex; flex-wrap: wrap; gap: 0 .4rem;
  justify-content: space-between; align-items: baseline; }
polyline, line, rect { vector-effect: non-scaling-stroke; }
polyline.value { fill: none; stroke: var(--one); stroke-width: 1.3; stroke-linejoin: round; }
polygon.value { fill: var(--one); opacity: .12; } .grid { stroke: var(--line); opacity: .5; }
polyline.limit { fill: none; stroke: var(--dim); stroke-dasharray: 4 4; }
rect { fill: var(--mark); opacity: .1; } rect.gap { opacity: .12; }
rect.track { fill: var(--dim); }
rect.lane { opacity: .75; stroke: var(--mark); stroke-width: 2; }
rect.event { opacity: .8; stroke: var(--mark); stroke-width: .6; }
svg text.name { fill: var(--ink); font-size: 12px; } footer { margin: 1.5rem 0; }
@media (max-width: 60rem) { .queue { grid-template-columns: repeat(3, 1fr); }
  .queue > :first-child { grid-column: 1 / -1; } }
@media (max-width: 36rem) { .queue { grid-template-columns: 1fr 1fr; } dl { display: block; }
  .jobs { font-size: 13px; } .jobs small { display: block; margin: 0; }
  .jobs .n { width: auto; padding-left: .5rem; } .jobs td:first-child { padding-right: 0; }
  .folded figure { display: none; } .folded p { display: inline; margin-right: .6rem; }
  text.odd { display: none; } input { font-size: 16px; } }
"""
)

_HASH = base64.b64encode(hashlib.sha256(STYLE.encode()).digest()).decode()

POLICY = f"default-src 'none'; style-src 'sha256-{_HASH}'; base-uri 'none'; form-action 'self'"
